package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Reshaper changes where regions are cut and led, for as long as it is left alone.
type Reshaper struct {
	access  Access
	options Options
	stop    context.CancelFunc
	ended   chan struct{}
	each    chan struct{} // closed when there has been a change of each kind

	merged, split, moved int
	last                 error // why something was not done
}

// Reshape begins to change the regions that begin at the keys of `options`, one after the other.
func Reshape(cluster *Cluster, options Options) *Reshaper {
	ctx, stop := context.WithCancel(context.Background())
	r := &Reshaper{access: cluster.Access, options: options, stop: stop, ended: make(chan struct{}), each: make(chan struct{})}
	hadEach := sync.OnceFunc(func() { close(r.each) })
	go func() {
		defer close(r.ended)
		for at := 0; ctx.Err() == nil; at++ {
			r.change(ctx, options.Regions[at%len(options.Regions)])
			if min(r.merged, r.split, r.moved) > 0 {
				hadEach()
			}
		}
	}()
	return r
}

// AwaitEach waits for a change of each kind. If one does not come about, Stop says why.
func (r *Reshaper) AwaitEach() {
	select {
	case <-r.each:
	case <-time.After(Patience):
	}
}

// Stop ends the changes, says how many there were, and fails if a kind of them never came about.
func (r *Reshaper) Stop() error {
	r.stop()
	<-r.ended
	done := fmt.Sprintf("regions meanwhile: %d merged, %d split, %d with another leader", r.merged, r.split, r.moved)
	if min(r.merged, r.split, r.moved) == 0 {
		return fmt.Errorf("%s; the last refusal was: %w", done, r.last)
	}
	fmt.Println(done)
	return nil
}

// Merges the region that begins at `key` with the one before, cuts it off again, and has another store lead it. What is refused,
// because the region is busy with something else or an answer is late, is tried in the next turn.
func (r *Reshaper) change(ctx context.Context, key string) {
	if regions := r.regions(ctx); regions != nil {
		if at := beginsAt(regions, key); at > 0 {
			into := strconv.Itoa(regions[at-1].ID)
			r.count(&r.merged, r.admin(ctx, nil, "region", "merge", strconv.Itoa(regions[at].ID), "--into", into, "--wait"))
		}
	}
	r.count(&r.split, r.admin(ctx, nil, "region", "split", "--key", key))
	regions := r.regions(ctx)
	at := beginsAt(regions, key)
	if at < 0 {
		return
	}
	for _, peer := range regions[at].Peers {
		if peer.Store != regions[at].LeaderStore {
			to := strconv.Itoa(peer.Store)
			r.count(&r.moved, r.admin(ctx, nil, "region", "transfer-leader", strconv.Itoa(regions[at].ID), "--to", to))
			return
		}
	}
}

func (r *Reshaper) count(done *int, err error) {
	if err == nil {
		*done++
	} else if r.last == nil || !strings.Contains(err.Error(), context.Canceled.Error()) {
		r.last = err
	}
}

type region struct {
	ID          int
	LeaderStore int `json:"leader_store"`
	Start       struct{ Key string }
	Peers       []struct{ Store int }
}

func (r *Reshaper) regions(ctx context.Context) []region {
	var list struct{ Regions []region }
	if err := r.admin(ctx, &list, "region", "list"); err != nil && (r.last == nil || ctx.Err() == nil) {
		r.last = err
	}
	return list.Regions
}

// Where in the list the region is that begins at a key; -1: nowhere.
func beginsAt(regions []region, key string) int {
	for at, region := range regions {
		if region.Start.Key == key {
			return at
		}
	}
	return -1
}

// Runs `braid admin`.
func (r *Reshaper) admin(ctx context.Context, answer any, args ...string) error {
	all := append([]string{"admin", "--endpoints", strings.Join(r.access.Endpoints, ","), "--output", "json"}, args...)
	command := exec.CommandContext(ctx, r.options.Braid, all...)
	command.Env = append(environment(nil),
		"BRAID_CACERT="+r.access.CA, "BRAID_CERT="+r.access.Cert, "BRAID_KEY="+r.access.Key)
	var said, refusal bytes.Buffer
	command.Stdout, command.Stderr = &said, &refusal
	if err := command.Run(); err != nil {
		return fmt.Errorf("braid admin %s: %w: %s", strings.Join(args, " "), err, bytes.TrimSpace(refusal.Bytes()))
	}
	if answer == nil {
		return nil
	}
	return json.Unmarshal(said.Bytes(), answer)
}
