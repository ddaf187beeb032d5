package main

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"braid.test/compat/cluster"
)

// Two versions of braid that run together while a cluster is upgraded.
type upgrade struct{ released, next string }

// Upgrades the servers one by one, goes back in the same way, and upgrades them again.
func (u *upgrade) run(lines *lines, servers *cluster.Cluster) error {
	released, err := servers.Install(u.released)
	if err != nil {
		return err
	}
	next, err := servers.Install(u.next)
	if err != nil {
		return err
	}
	for _, program := range []string{next, released, next} {
		for _, server := range servers.Servers {
			if err := lines.progress("all servers were up"); err != nil {
				return err
			}
			if err := server.End(syscall.SIGTERM); err != nil {
				return err
			}
			server.Use(program)
			if err := server.Start(); err != nil {
				return err
			}
			if err := server.Ready(); err != nil {
				return err
			}
			if err := u.admin(servers.Access.Endpoints, "region", "check"); err != nil {
				return err
			}
		}
	}
	if err := u.admin(servers.Access.Endpoints, "region", "check"); err != nil {
		return err
	}
	return lines.progress("all servers were upgraded")
}

// Runs `braid admin` until it succeeds: a cluster that is changing refuses some commands for a moment.
func (u *upgrade) admin(endpoints []string, args ...string) error {
	args = append([]string{"admin", "--endpoints", strings.Join(endpoints, ",")}, args...)
	for late := time.Now().Add(cluster.Patience); ; time.Sleep(time.Second) {
		said, err := exec.Command(u.next, args...).CombinedOutput()
		if err == nil {
			return nil
		}
		err = fmt.Errorf("braid %s: %w: %s", strings.Join(args, " "), err, said)
		if time.Now().After(late) {
			return err
		}
	}
}
