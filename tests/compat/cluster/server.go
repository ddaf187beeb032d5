package cluster

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"time"
)

// Patience is how long something may take that must happen. The machine may be slow and the build a debug one.
const Patience = 120 * time.Second

// What braid's log says when it has found a fault of its own.
const brokenInvariant = "an invariant is broken"

// Server is one process, which may end and start again.
type Server struct {
	Name    string
	program string
	args    []string
	env     []string
	log     string
	access  Access // to it alone

	process *exec.Cmd
	ended   chan struct{} // closed when the process has been waited for
	used    time.Duration // CPU time of the processes before this one
}

// Start runs the server on the folder that it has.
func (s *Server) Start() error {
	log, err := os.OpenFile(s.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	process := exec.Command(s.program, s.args...)
	process.Env, process.Stdout, process.Stderr = s.env, log, log
	// Nothing stays behind if the driver is killed. Of its own group, so that Ctrl-C reaches only the driver, which cleans up.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := process.Start(); err != nil {
		return err
	}
	ended := make(chan struct{})
	go func() {
		_ = process.Wait() // how it ended is read from its state
		close(ended)
	}()
	s.process, s.ended = process, ended
	return nil
}

// Use has the server run another program from its next start on.
func (s *Server) Use(program string) {
	s.program = program
}

// End sends a signal and waits until the process is gone.
func (s *Server) End(signal syscall.Signal) error {
	if err := s.Check(); err != nil {
		return err
	}
	if err := s.process.Process.Signal(signal); err != nil {
		return err
	}
	select {
	case <-s.ended:
	case <-time.After(Patience):
		return fmt.Errorf("%s has not ended %v after %v", s.Name, Patience, signal)
	}
	s.used += s.process.ProcessState.UserTime() + s.process.ProcessState.SystemTime()
	s.process = nil
	return s.faultless()
}

// Check fails if the process has ended by itself.
func (s *Server) Check() error {
	select {
	case <-s.ended:
		return fmt.Errorf("%s has ended by itself: %v\n%s", s.Name, s.process.ProcessState, s.tail())
	default:
		return nil
	}
}

// CPU is what the server has used so far, in all its processes.
func (s *Server) CPU() (time.Duration, error) {
	if s.process == nil {
		return s.used, nil
	}
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", s.process.Process.Pid))
	if err != nil {
		return 0, err
	}
	// Behind the name, which ends with the last parenthesis, come the fields 3 and up; 14 and 15 are CPU time in hundredths.
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
	used := s.used
	for _, field := range fields[11:13] {
		ticks, err := strconv.ParseInt(string(field), 10, 64)
		if err != nil {
			return 0, err
		}
		used += time.Duration(ticks) * time.Second / 100
	}
	return used, nil
}

// Ready waits until the server answers a read that needs a majority.
func (s *Server) Ready() error {
	client, err := s.access.Client()
	if err != nil {
		return err
	}
	defer client.Close()
	until := time.Now().Add(Patience)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		_, err := client.Get(ctx, "ready")
		cancel()
		if err == nil {
			return nil
		}
		if gone := s.Check(); gone != nil {
			return gone
		}
		if time.Now().After(until) {
			return fmt.Errorf("%s is not ready after %v: %w\n%s", s.Name, Patience, err, s.tail())
		}
	}
}

func (s *Server) faultless() error {
	log, err := os.ReadFile(s.log)
	if err != nil {
		return err
	}
	if at := bytes.Index(log, []byte(brokenInvariant)); at >= 0 {
		return fmt.Errorf("%s says: %s", s.Name, bytes.SplitN(log[at:], []byte("\n"), 2)[0])
	}
	return nil
}

// The end of its log.
func (s *Server) tail() []byte {
	log, err := os.ReadFile(s.log)
	if err != nil {
		return []byte(err.Error())
	}
	return log[max(0, len(log)-4000):]
}
