package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	corev1 "k8s.io/api/core/v1"
)

// Follows "Recovery" in helm.md after two of the three servers of the release kv have lost their volumes.
func recoverQuorum(helm *helm, p *pods) error {
	if err := p.stop(); err != nil {
		return err
	}
	survivor := p.all[0]
	regular, endpoint := survivor.template, "http://"+survivor.address+":2379"

	shell, err := recoveryPod(helm, survivor.name, "recovery.shellImage=busybox")
	if err != nil {
		return err
	}
	if container := shell.Spec.Containers[0]; container.Image != "busybox" || container.StartupProbe != nil || container.Args != nil {
		return fmt.Errorf("the shell container would not keep running: %v", container)
	}
	volume, err := p.folder(&pod{name: "shell", template: shell}, "data")
	if err != nil {
		return err
	}
	if _, err := os.Stat(filepath.Join(volume, "braid", "identity.toml")); err != nil {
		return fmt.Errorf("the shell pod lacks the data directory: %w", err)
	}

	forced, err := recoveryPod(helm, survivor.name, "recovery.forceNewCluster=true")
	if err != nil {
		return err
	}
	err = p.replace(0, forced, func() error {
		lost := p.all[1].name + "," + p.all[2].name
		output, err := exec.Command(p.braid, "admin", "recover", "--lost", lost, "--yes", "--endpoints", endpoint).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, output)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := p.replace(0, regular, survivor.ready); err != nil {
		return err
	}
	for i, it := range p.all[1:] {
		add := func() error {
			return fetch(endpoint+"/v3/cluster/member/add", `{"peerURLs": ["https://`+it.address+`:2380"]}`)
		}
		if err := errors.Join(os.RemoveAll(filepath.Join(p.dir, "data-"+it.name)), survivor.process.until(add)); err != nil {
			return err
		}
		if err := p.replace(i+1, regular, it.ready); err != nil {
			return err
		}
	}
	return fetch("http://"+p.all[2].address+":2379/v3/kv/range", `{"key": "aGVsbG8="}`, "d29ybGQ=")
}

// Renders the one-off replacement for a pod.
func recoveryPod(helm *helm, name, value string) (template corev1.PodTemplateSpec, err error) {
	manifest, err := helm.run("template", "kv", helm.chart, "--show-only", "templates/recovery.yaml", "--set", "recovery.pod="+name+","+value)
	if err != nil {
		return template, err
	}
	found, err := objects[corev1.Pod](manifest, "Pod")
	if err != nil || len(found) != 1 {
		return template, errors.Join(err, fmt.Errorf("expected one pod: %s", manifest))
	}
	spec := found[0].Spec
	if spec.RestartPolicy != corev1.RestartPolicyNever || spec.Hostname != name || spec.Subdomain != "kv-braid-peers" {
		return template, fmt.Errorf("the pod must run once, under its DNS name: %s", manifest)
	}
	return corev1.PodTemplateSpec{ObjectMeta: found[0].ObjectMeta, Spec: spec}, nil
}

// Stops a pod, starts `template` in its place, and waits until `done` succeeds.
func (p *pods) replace(number int, template corev1.PodTemplateSpec, done func() error) error {
	it := p.all[number]
	if err := it.process.stop(); err != nil {
		return err
	}
	it.template = template
	command, err := p.command(it, template.Spec.Containers[0], number)
	if err != nil {
		return err
	}
	if it.process, err = run(it.name, p.log(it), command); err != nil {
		return err
	}
	return it.process.until(done)
}
