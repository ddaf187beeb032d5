package main

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Keeps one lease alive from the first round to the last.
type lease struct {
	client *clientv3.Client
	id     clientv3.LeaseID
	kept   <-chan *clientv3.LeaseKeepAliveResponse
}

func newLease(ctx context.Context, client *clientv3.Client) (user, error) {
	granted, err := client.Grant(ctx, ttl)
	if err != nil {
		return nil, err
	}
	kept, err := client.KeepAlive(ctx, granted.ID)
	if err != nil {
		return nil, err
	}
	_, err = client.Put(ctx, "leased", "", clientv3.WithLease(granted.ID))
	return &lease{client, granted.ID, kept}, err
}

func (l *lease) round(ctx context.Context, _ int) error {
	for {
		select {
		case _, more := <-l.kept:
			if !more {
				return errors.New("the lease is not kept alive any more")
			}
		default:
			answer, err := l.client.TimeToLive(ctx, l.id, clientv3.WithAttachedKeys())
			if err == nil && (answer.TTL <= 0 || len(answer.Keys) != 1) {
				err = fmt.Errorf("%d seconds and %d keys are left of the lease", answer.TTL, len(answer.Keys))
			}
			return err
		}
	}
}

func (l *lease) end(ctx context.Context) error {
	// If a leader changes meanwhile, the client repeats the revocation by itself, and finds no lease. The last round has
	// shown that there was one.
	if _, err := l.client.Revoke(ctx, l.id); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return err
	}
	left, err := l.client.Get(ctx, "leased")
	if err == nil && len(left.Kvs) > 0 {
		err = errors.New("a key is still there without its lease")
	}
	return err
}
