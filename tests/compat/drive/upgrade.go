package main

import (
	"errors"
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
			if err := u.admin(servers.Access.Endpoints, "region", "check"); err != nil && !lacksComparison(err) {
				return err
			}
		}
	}
	if err := u.admin(servers.Access.Endpoints, "region", "check"); err != nil {
		return err
	}
	return lines.progress("all servers were upgraded")
}

// Whether a server of the next version could not compare replicas, because a released one leads placement.
func lacksComparison(err error) bool {
	return strings.Contains(err.Error(), "not compared: placement's leader runs an older version")
}

// Has a cluster of the next version write something that the released one cannot read. That one must refuse the folder then, and leave it
// as it is.
func (u *upgrade) wayBackEnds() (failed error) {
	if exec.Command(u.released, "admin", "recover", "--help").Run() == nil {
		fmt.Println("The released version reads all that this one writes: it is never too late to go back")
		return nil
	}
	servers, err := cluster.Start(cluster.Options{Program: u.next, Braid: u.next})
	if err != nil {
		return err
	}
	defer func() { failed = errors.Join(failed, servers.Close()) }()
	released, err := servers.Install(u.released)
	if err != nil {
		return err
	}
	next, err := servers.Install(u.next)
	if err != nil {
		return err
	}
	for _, server := range servers.Servers {
		if err := server.End(syscall.SIGKILL); err != nil {
			return err
		}
	}
	left := servers.Servers[0]
	left.Use(next, "--force-new-cluster")
	if err := left.Start(); err != nil {
		return err
	}
	if err := u.admin(servers.Access.Endpoints[:1], "recover", "--lost", "n2,n3", "--yes"); err != nil {
		return err
	}
	if err := left.End(syscall.SIGTERM); err != nil {
		return err
	}
	left.Use(released)
	if err := left.Refuses("placement's data"); err != nil {
		return err
	}
	left.Use(next)
	if err := left.Start(); err != nil {
		return err
	}
	return left.Ready()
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
		if time.Now().After(late) || lacksComparison(err) {
			return err
		}
	}
}
