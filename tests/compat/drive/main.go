// Command drive runs a program against a cluster of three servers that it starts, and troubles the servers meanwhile.
//
// The program finds the cluster by the variables of cluster.Access. With --restart it prints a line after each round of what
// it does, until its input ends; then it checks what it was told and ends with 0 if all of it was true.
package main

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"braid.test/compat/cluster"
)

// What a program must get done after each change of the cluster.
const rounds = 2

func main() {
	braid := flag.String("braid", "", "the program braid")
	server := flag.String("server", "", "what to run as servers, if not braid: a real etcd")
	tls := flag.Bool("tls", false, "everybody needs a certificate")
	plain := flag.Bool("plain", false, "with --tls: the program may come without a certificate too, to KUBE_INTEGRATION_ETCD_URL")
	restart := flag.Bool("restart", false, "end each server in turn, by SIGTERM and by SIGKILL, while the program does its rounds")
	reshape := flag.Bool("reshape", false, "split and merge braid's regions and move their leaders")
	regions := flag.String("regions", "", "keys at which a new braid is cut, with commas between them")
	replace := flag.String("replace", "", "replace each server by this newer braid while the program does its rounds, then by --server again, and back")
	flags := flag.String("flags", "", "more flags for each server, with spaces between them")
	flag.Parse()
	options := cluster.Options{
		Program: *server, Braid: *braid, TLS: *tls, Plain: *plain, Regions: strings.FieldsFunc(*regions, comma), Flags: strings.Fields(*flags),
	}
	if options.Program == "" {
		options.Program = *braid
	}
	var err error
	switch {
	case *replace != "":
		both := &upgrade{*server, *replace}
		err = drive(options, both.run, *reshape, flag.Args())
	case *restart:
		err = drive(options, restarts, *reshape, flag.Args())
	default:
		err = drive(options, nil, *reshape, flag.Args())
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "drive:", err)
		os.Exit(1)
	}
}

func comma(char rune) bool { return char == ',' }

// What happens to the servers while a program does its rounds.
type trouble func(*lines, *cluster.Cluster) error

func drive(options cluster.Options, trouble trouble, reshape bool, command []string) (failed error) {
	if len(command) == 0 {
		return errors.New("which program?")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	servers, err := cluster.Start(options)
	if err != nil {
		return err
	}
	defer func() { failed = errors.Join(failed, servers.Close()) }()
	if reshape {
		reshaper := cluster.Reshape(servers, options)
		defer func() { failed = errors.Join(failed, reshaper.Stop()) }()
		if first := trouble; first != nil {
			// A fast braid can be through its trouble before a region has merged.
			trouble = func(lines *lines, servers *cluster.Cluster) error {
				err := first(lines, servers)
				if err == nil {
					reshaper.AwaitEach()
				}
				return err
			}
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	program := exec.CommandContext(ctx, command[0], command[1:]...)
	// It may have processes of its own to end.
	program.Cancel = func() error { return program.Process.Signal(syscall.SIGTERM) }
	program.WaitDelay = 30 * time.Second
	program.Env = append(os.Environ(), servers.Access.Env()...)
	if options.Plain {
		// The name by which Kubernetes' tests ask for it.
		program.Env = append(program.Env, "KUBE_INTEGRATION_ETCD_URL="+servers.Plain.Endpoints[0])
	}
	if trouble == nil {
		program.Stdout, program.Stderr = os.Stdout, os.Stderr
		return program.Run()
	}
	// Programs complain of each server that goes away. That matters only if they fail.
	complaints := &end{}
	program.Stderr = complaints
	if err := troubled(program, cancel, trouble, servers); err != nil {
		return fmt.Errorf("%w; the program's last words:\n%s", err, complaints.text)
	}
	return nil
}

// The end of what is written to it.
type end struct{ text []byte }

func (e *end) Write(more []byte) (int, error) {
	const bytes = 8000
	e.text = append(e.text, more...)
	if len(e.text) > 2*bytes {
		e.text = append([]byte(nil), e.text[len(e.text)-bytes:]...)
	}
	return len(more), nil
}

// Runs the program until the trouble is over.
func troubled(program *exec.Cmd, cancel context.CancelFunc, trouble trouble, servers *cluster.Cluster) error {
	input, err := program.StdinPipe()
	if err != nil {
		return err
	}
	output, err := program.StdoutPipe()
	if err != nil {
		return err
	}
	if err := program.Start(); err != nil {
		return err
	}
	lines := listen(output)
	if err := trouble(lines, servers); err != nil {
		cancel()
		return errors.Join(err, program.Wait())
	}
	input.Close()
	<-lines.ended
	if err := program.Wait(); err != nil {
		return err
	}
	fmt.Println(lines.last)
	return nil
}

// Ends each server twice.
func restarts(lines *lines, servers *cluster.Cluster) error {
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		for _, server := range servers.Servers {
			if err := lines.progress("all servers were up"); err != nil {
				return err
			}
			if err := server.End(signal); err != nil {
				return err
			}
			if err := lines.progress(fmt.Sprintf("%s had got %v", server.Name, signal)); err != nil {
				return err
			}
			if err := server.Start(); err != nil {
				return err
			}
			if err := server.Ready(); err != nil {
				return err
			}
		}
	}
	return lines.progress("all servers were up again")
}

// What a program says.
type lines struct {
	count atomic.Int64
	more  chan struct{} // holds something when count has grown
	ended chan struct{} // closed after the last line
	last  string        // to be read after that
}

func listen(output io.Reader) *lines {
	l := &lines{more: make(chan struct{}, 1), ended: make(chan struct{})}
	go func() {
		defer close(l.ended)
		for scanner := bufio.NewScanner(output); scanner.Scan(); {
			l.last = scanner.Text()
			l.count.Add(1)
			select {
			case l.more <- struct{}{}:
			default:
			}
		}
	}()
	return l
}

// Waits for whole rounds that the program does from now on.
func (l *lines) progress(when string) error {
	late := time.After(cluster.Patience)
	// The next line tells of a round that has begun before.
	for enough := l.count.Load() + 1 + rounds; l.count.Load() < enough; {
		select {
		case <-l.more:
		case <-l.ended:
			return fmt.Errorf("the program ended while %s", when)
		case <-late:
			return fmt.Errorf("the program got nothing done in %v while %s", cluster.Patience, when)
		}
	}
	return nil
}
