// Package cluster runs three servers of braid, or of etcd, on this machine. Both get the same command line, which is etcd's:
// whatever takes etcd's place must be content with it.
package cluster

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// Options say what to run.
type Options struct {
	Program string   // braid or etcd
	Braid   string   // braid, which also makes the certificates
	TLS     bool     // https on all ports, and nobody without a certificate
	Plain   bool     // with TLS: clients may come without it too, at other ports
	Regions []string // keys at which a new braid is cut. etcd has one piece
	Flags   []string // more flags for each server
}

// Cluster is three servers and their folder.
type Cluster struct {
	Servers []*Server
	Access  Access // what clients use
	Plain   Access // the same without TLS, if asked for
	dir     string
}

// Start runs a new cluster and waits until all of it is ready.
func Start(options Options) (*Cluster, error) {
	dir, err := os.MkdirTemp("", "braid-compat-")
	if err != nil {
		return nil, err
	}
	c := &Cluster{dir: dir}
	if err := c.start(options); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// Install makes a program available to servers, in a folder of its own. Under etcd's name braid is a server without being told so.
func (c *Cluster) Install(program string) (string, error) {
	target, err := filepath.Abs(program)
	if err != nil {
		return "", err
	}
	dir, err := os.MkdirTemp(c.dir, "program-")
	if err != nil {
		return "", err
	}
	link := filepath.Join(dir, "etcd")
	return link, os.Symlink(target, link)
}

func (c *Cluster) start(options Options) error {
	program, err := c.Install(options.Program)
	if err != nil {
		return err
	}
	scheme := "http"
	var tls []string
	if options.TLS {
		scheme = "https"
		if tls, err = c.certificates(options.Braid); err != nil {
			return err
		}
	}
	ports, err := FreePorts(9)
	if err != nil {
		return err
	}
	url := func(scheme string, port int) string { return fmt.Sprintf("%s://127.0.0.1:%d", scheme, port) }
	var members []string
	for i := range 3 {
		members = append(members, fmt.Sprintf("n%d=%s", i+1, url(scheme, ports[i])))
	}
	for i := range 3 {
		name, peer, client := fmt.Sprintf("n%d", i+1), url(scheme, ports[i]), url(scheme, ports[3+i])
		listen := client
		if options.Plain {
			plain := url("http", ports[6+i])
			listen += "," + plain
			c.Plain.Endpoints = append(c.Plain.Endpoints, plain)
		}
		args := []string{
			"--name", name, "--data-dir", filepath.Join(c.dir, name), "--initial-cluster", strings.Join(members, ","),
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--listen-client-urls", listen, "--advertise-client-urls", client,
		}
		alone := c.Access
		alone.Endpoints = []string{client}
		server := &Server{
			Name: name, program: program, args: append(append(args, tls...), options.Flags...), access: alone,
			env: environment(options.Regions), log: filepath.Join(c.dir, name+".log"),
		}
		if err := server.Start(); err != nil {
			return err
		}
		c.Servers = append(c.Servers, server)
		c.Access.Endpoints = append(c.Access.Endpoints, client)
	}
	for _, server := range c.Servers {
		if err := server.Ready(); err != nil {
			return err
		}
	}
	return nil
}

// Makes certificates for the servers and a client; the servers' flags.
func (c *Cluster) certificates(braid string) ([]string, error) {
	dir := filepath.Join(c.dir, "certificates")
	for _, args := range [][]string{{"--name", "server", "--hosts", "localhost,127.0.0.1"}, {"--name", "client"}} {
		command := exec.Command(braid, append([]string{"certificates", dir}, args...)...)
		if said, err := command.CombinedOutput(); err != nil {
			return nil, fmt.Errorf("%v: %w\n%s", command, err, said)
		}
	}
	file := func(name string) string { return filepath.Join(dir, name) }
	c.Access.CA, c.Access.Cert, c.Access.Key = file("ca.pem"), file("client.pem"), file("client-key.pem")
	var flags []string
	for _, side := range []string{"", "peer-"} {
		flags = append(flags, "--"+side+"client-cert-auth", "--"+side+"trusted-ca-file", file("ca.pem"),
			"--"+side+"cert-file", file("server.pem"), "--"+side+"key-file", file("server-key.pem"))
	}
	return flags, nil
}

// CPU is what all servers have used so far.
func (c *Cluster) CPU() (time.Duration, error) {
	var sum time.Duration
	for _, server := range c.Servers {
		used, err := server.CPU()
		if err != nil {
			return 0, err
		}
		sum += used
	}
	return sum, nil
}

// Close ends the servers and removes their folder. It fails if one had ended by itself or has found a fault of its own.
func (c *Cluster) Close() error {
	var failed error
	for _, server := range c.Servers {
		if server.process != nil {
			failed = errors.Join(failed, server.End(syscall.SIGKILL))
		}
	}
	return errors.Join(failed, os.RemoveAll(c.dir))
}

// This process's environment without settings of braid and etcd, and with the keys at which braid is cut.
func environment(regions []string) []string {
	var env []string
	for _, variable := range os.Environ() {
		if !strings.HasPrefix(variable, "BRAID_") && !strings.HasPrefix(variable, "ETCD_") {
			env = append(env, variable)
		}
	}
	if len(regions) > 0 {
		env = append(env, "BRAID_INITIAL_SPLIT_KEYS="+strings.Join(regions, ","))
	}
	return env
}

// FreePorts finds ports at 127.0.0.1 that nobody listens on, below those from which connections are made: a server that is away for a
// moment must find its port free.
func FreePorts(count int) ([]int, error) {
	var ports []int
	const first, last = 12_000, 20_000
	for i := 0; i < last-first && len(ports) < count; i++ {
		port := first + (os.Getpid()*16+i)%(last-first)
		listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
		if err != nil {
			continue
		}
		listener.Close()
		ports = append(ports, port)
	}
	if len(ports) < count {
		return nil, fmt.Errorf("not %d free ports between %d and %d", count, first, last)
	}
	return ports, nil
}
