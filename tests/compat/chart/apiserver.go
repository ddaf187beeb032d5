package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// Who may do everything there.
const token = "administrator"

type apiServer struct {
	*process
	kubeconfig, port string
}

// Starts an API server that keeps everything in the cluster that ENDPOINTS and the like name. Nothing else of Kubernetes runs:
// no pod is ever made.
func startAPIServer(program, dir string) (*apiServer, error) {
	key, err := newKey(filepath.Join(dir, "key.pem"))
	if err != nil {
		return nil, err
	}
	users := filepath.Join(dir, "users")
	if err := os.WriteFile(users, []byte(token+",administrator,administrator,system:masters\n"), 0o600); err != nil {
		return nil, err
	}
	port, err := freePort()
	if err != nil {
		return nil, err
	}
	process, err := run("the API server", filepath.Join(dir, "apiserver.log"), exec.Command(program,
		"--etcd-servers", os.Getenv("ENDPOINTS"),
		"--etcd-cafile", os.Getenv("CACERT"), "--etcd-certfile", os.Getenv("CERT"), "--etcd-keyfile", os.Getenv("KEY"),
		"--bind-address", "127.0.0.1", "--advertise-address", "127.0.0.1", "--endpoint-reconciler-type", "none", "--secure-port", port,
		"--cert-dir", filepath.Join(dir, "certificates"), "--token-auth-file", users, "--authorization-mode", "RBAC",
		"--service-account-issuer", "https://localhost", "--service-account-key-file", key, "--service-account-signing-key-file", key,
		"--service-cluster-ip-range", "127.1.0.0/24"))
	if err != nil {
		return nil, err
	}
	server := &apiServer{process, filepath.Join(dir, "kubeconfig"), port}
	config := fmt.Sprintf(`{apiVersion: v1, kind: Config, current-context: it,
 clusters: [{name: it, cluster: {server: "https://127.0.0.1:%s", insecure-skip-tls-verify: true}}],
 users: [{name: it, user: {token: %s}}], contexts: [{name: it, context: {cluster: it, user: it}}]}`, port, token)
	if err := os.WriteFile(server.kubeconfig, []byte(config), 0o600); err != nil {
		return nil, errors.Join(err, server.stop())
	}
	if err := server.until(server.ready); err != nil {
		return nil, errors.Join(err, server.stop())
	}
	return server, nil
}

// Whether it serves, and has made the first namespaces.
func (s *apiServer) ready() error {
	return errors.Join(s.ask(http.MethodGet, "readyz", ""), s.ask(http.MethodGet, "api/v1/namespaces/default", ""))
}

// Says in the place of a controller how many pods of a StatefulSet there are, and how many of them are ready.
func (s *apiServer) podsReady(set string, all, ready int) error {
	status := fmt.Sprintf(`{"status": {"replicas": %d, "readyReplicas": %d}}`, all, ready)
	return s.ask(http.MethodPatch, statefulSet(set)+"/status", status)
}

// The page of a StatefulSet.
func statefulSet(name string) string {
	return "apis/apps/v1/namespaces/" + namespace + "/statefulsets/" + name
}

// Makes the claim of a disk that an earlier release has left.
func (s *apiServer) claim(name, release string) error {
	claim := fmt.Sprintf(`{"apiVersion": "v1", "kind": "PersistentVolumeClaim",
 "metadata": {"name": %q, "labels": {"app.kubernetes.io/instance": %q}},
 "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "5Gi"}}}}`, name, release)
	return s.ask(http.MethodPost, "api/v1/namespaces/"+namespace+"/persistentvolumeclaims", claim)
}

func (s *apiServer) create(page string, object any) error {
	text, err := json.Marshal(object)
	if err != nil {
		return err
	}
	return s.ask(http.MethodPost, page, string(text))
}

func (s *apiServer) ask(method, page, change string) error {
	_, err := s.read(method, page, change)
	return err
}

// Returns the answer to a request.
func (s *apiServer) read(method, page, change string) (string, error) {
	anybody := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	client := http.Client{Transport: anybody, Timeout: 10 * time.Second}
	request, err := http.NewRequest(method, "https://127.0.0.1:"+s.port+"/"+page, strings.NewReader(change))
	if err != nil {
		return "", err
	}
	request.Header.Set("Authorization", "Bearer "+token)
	content := "application/merge-patch+json"
	if method == http.MethodPost {
		content = "application/json"
	}
	request.Header.Set("Content-Type", content)
	answer, err := client.Do(request)
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK && answer.StatusCode != http.StatusCreated {
		return "", fmt.Errorf("/%s says %s", page, answer.Status)
	}
	body, err := io.ReadAll(answer.Body)
	return string(body), err
}

// With it the server signs tokens of pods, of which there are none.
func newKey(file string) (string, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return "", err
	}
	der, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		return "", err
	}
	return file, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}), 0o600)
}

func freePort() (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	defer listener.Close()
	_, port, err := net.SplitHostPort(listener.Addr().String())
	return port, err
}
