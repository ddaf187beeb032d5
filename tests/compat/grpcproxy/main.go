// Command grpcproxy watches through etcd's grpc-proxy. Its argument is the program etcd.
//
// The proxy merges watches of the same range by the revisions in their headers, and forwards no end of a watch but a compaction.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"braid.test/compat/cluster"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "grpc-proxy:", err)
		os.Exit(1)
	}
	fmt.Println("grpc-proxy: resumed watches got every event, and watches that could not continue were told")
}

func run() error {
	if len(os.Args) != 2 {
		return errors.New("usage: grpcproxy ETCD")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	access, err := cluster.FromEnv()
	if err != nil {
		return err
	}
	ports, err := cluster.FreePorts(1)
	if err != nil {
		return err
	}
	address := fmt.Sprintf("127.0.0.1:%d", ports[0])
	client, err := cluster.Access{Endpoints: []string{address}}.Client()
	if err != nil {
		return err
	}
	defer client.Close()
	var log strings.Builder
	proxy := exec.Command(os.Args[1], "grpc-proxy", "start", "--listen-addr", address, "--advertise-client-url", address,
		"--endpoints", strings.Join(access.Endpoints, ","))
	proxy.Stderr = &log
	if err := proxy.Start(); err != nil {
		return err
	}
	err = errors.Join(
		resume(ctx, client, "small/", 20, 1),
		resume(ctx, client, "large/", 6, 150_000),
		largeDelete(ctx, client, "deleted/"),
		lostRight(ctx, client, "secret/"),
	)
	_ = proxy.Process.Kill()
	_ = proxy.Wait()
	if err != nil {
		return fmt.Errorf("%w\nthe proxy's log:\n%s", err, log.String())
	}
	return nil
}

// Watches that start in the past get all of it, although the proxy has a current watch to merge them with.
func resume(ctx context.Context, client *clientv3.Client, prefix string, count, size int) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.Patience)
	defer cancel()
	want, err := fill(ctx, client, prefix, count, size)
	if err != nil {
		return err
	}
	watch(ctx, client, prefix, 0)
	for range 6 {
		resumed := watch(ctx, client, prefix, want[0])
		// A watch that has skipped events still gets this one.
		later, err := fill(ctx, client, prefix, 1, 1)
		if err != nil {
			return err
		}
		want = append(want, later...)
		if err := expect(resumed, want); err != nil {
			return fmt.Errorf("a resumed watch of %s: %w", prefix, err)
		}
	}
	return nil
}

// A delete that is too large ends a watch as compacted, and a watch from the reported revision works.
func largeDelete(ctx context.Context, client *clientv3.Client, prefix string) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.Patience)
	defer cancel()
	if _, err := fill(ctx, client, prefix, 40, 300_000); err != nil {
		return err
	}
	// Keeps the stream open, so that the proxy gets the client's cancel request before its next watch.
	watch(ctx, client, "other/", 0)
	old := watch(ctx, client, prefix, 0)
	if _, err := client.Delete(ctx, prefix, clientv3.WithPrefix()); err != nil {
		return err
	}
	next, err := compacted(old)
	if err != nil {
		return fmt.Errorf("a watch of a large delete: %w", err)
	}
	want, err := fill(ctx, client, prefix, 1, 1)
	if err != nil {
		return err
	}
	if err := expect(watch(ctx, client, prefix, next), want); err != nil {
		return fmt.Errorf("a watch after a large delete: %w", err)
	}
	return nil
}

// A watch that may no longer read its keys ends as compacted. This leaves authentication enabled.
func lostRight(ctx context.Context, client *clientv3.Client, prefix string) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.Patience)
	defer cancel()
	if _, err := client.UserAdd(ctx, "root", "secret"); err != nil {
		return err
	}
	if _, err := client.UserGrantRole(ctx, "root", "root"); err != nil {
		return err
	}
	anonymous := watch(ctx, client, prefix, 0)
	if _, err := client.AuthEnable(ctx); err != nil {
		return err
	}
	if _, err := compacted(anonymous); err != nil {
		return fmt.Errorf("a watch without a user: %w", err)
	}
	return nil
}

// Puts keys, and returns their revisions.
func fill(ctx context.Context, client *clientv3.Client, prefix string, count, size int) ([]int64, error) {
	var revisions []int64
	for number := range count {
		put, err := client.Put(ctx, fmt.Sprintf("%s%d-%d", prefix, number%10, number), strings.Repeat("v", size))
		if err != nil {
			return nil, fmt.Errorf("a put below %s: %w", prefix, err)
		}
		revisions = append(revisions, put.Header.Revision)
	}
	return revisions, nil
}

// Returns once the watch is created. If that fails, the channel is closed.
func watch(ctx context.Context, client *clientv3.Client, prefix string, start int64) clientv3.WatchChan {
	responses := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(start), clientv3.WithCreatedNotify())
	<-responses
	return responses
}

// Reads up to the last of these revisions, and fails unless the events have exactly them.
func expect(responses clientv3.WatchChan, want []int64) error {
	var got []int64
	for response := range responses {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			got = append(got, event.Kv.ModRevision)
		}
		if slices.Contains(got, want[len(want)-1]) {
			break
		}
	}
	if !slices.Equal(got, want) {
		return fmt.Errorf("got revisions %v, want %v", got, want)
	}
	return nil
}

// Waits until a watch has ended as compacted, and returns the reported revision.
func compacted(responses clientv3.WatchChan) (int64, error) {
	end := <-responses
	if !errors.Is(end.Err(), rpctypes.ErrCompacted) {
		return 0, fmt.Errorf("got %d events and the error %v, want a compaction", len(end.Events), end.Err())
	}
	<-responses
	return end.CompactRevision, nil
}
