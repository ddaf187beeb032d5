// Package testserver takes the place of k8s.io/apiserver/pkg/storage/etcd3/testserver in a copy of that module. There it starts
// an etcd inside the test; this one gives each test the whole of a running cluster instead, so that Kubernetes' own tests of its
// storage run against it as they are.
package testserver

import (
	"context"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// T is what is needed of a test.
type T interface {
	Cleanup(func())
	Fatal(args ...any)
	Helper()
	Name() string
}

// The test that has the cluster; parts of it may ask for it again.
var (
	turn  = make(chan struct{}, 1)
	owner atomic.Pointer[string]
)

func takeTurn(t T) {
	if owner := owner.Load(); owner != nil && strings.HasPrefix(t.Name()+"/", *owner+"/") {
		return
	}
	turn <- struct{}{}
	name := t.Name()
	owner.Store(&name)
	t.Cleanup(func() {
		owner.Store(nil)
		<-turn
	})
}

// RunEtcd empties the cluster and connects to it. One test at a time has it, until its end. Its settings are ignored: the cluster
// already runs, with the shortest interval of progress notifications that a test asks for.
func RunEtcd(t T, _ ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	takeTurn(t)
	config := clientv3.Config{
		Endpoints:   strings.Split(os.Getenv("ENDPOINTS"), ","),
		DialTimeout: 10 * time.Second,
		Logger:      zap.NewNop(),
	}
	if authority := os.Getenv("CACERT"); authority != "" {
		files := transport.TLSInfo{TrustedCAFile: authority, CertFile: os.Getenv("CERT"), KeyFile: os.Getenv("KEY")}
		tls, err := files.ClientConfig()
		if err != nil {
			t.Fatal(err)
		}
		config.TLS = tls
	}
	client, err := kubernetes.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	if _, err := client.Delete(context.Background(), "", clientv3.WithFromKey()); err != nil {
		t.Fatal(err)
	}
	// Tests count the calls.
	calls := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = storagetesting.NewKVRecorder(client.KV, calls), calls
	return client
}
