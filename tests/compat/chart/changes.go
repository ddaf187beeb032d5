package main

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
)

// What people change in their first year, as the manual says. These are no dry runs, because only a real upgrade shows whether the API
// server takes the change.
func firstYear(helm *helm, server *apiServer) error {
	if err := changeServers(&release{helm, server, "year"}); err != nil {
		return err
	}
	if err := promoteStandby(&release{helm, server, "spare"}); err != nil {
		return err
	}
	if err := keepsLostCertificate(&release{helm, server, "lost"}); err != nil {
		return err
	}
	return changeParts(&release{helm, server, "grown"})
}

// The default release `fresh` has a peer certificate, and no policy. One without TLS gets there in two upgrades, which keep its certificate.
func protectsPeers(r *release, fresh string) error {
	const optional = "--peer-tls-optional=true"
	if err := errors.Join(has[corev1.Secret](fresh, "Secret", 1), has[networkingv1.NetworkPolicy](fresh, "NetworkPolicy", 0)); err != nil {
		return err
	}
	if !strings.Contains(fresh, "--peer-trusted-ca-file=") || strings.Contains(fresh, optional) {
		return fmt.Errorf("a new release accepts peers without certificates: %s", fresh)
	}
	if _, err := r.helm.install(r.name, "tls.peers.generate=false"); err != nil {
		return err
	}
	var certificates []string
	for _, isFirst := range []bool{true, false} {
		if err := r.change("tls.peers.generate=true"); err != nil {
			return err
		}
		manifest, err := r.helm.run("get", "manifest", r.name)
		if err != nil {
			return err
		}
		secrets, err := objects[corev1.Secret](manifest, "Secret")
		if err != nil || len(secrets) != 1 || strings.Contains(manifest, optional) != isFirst {
			return errors.Join(err, fmt.Errorf("only the first upgrade should accept plaintext: %s", manifest))
		}
		certificates = append(certificates, string(secrets[0].Data["tls.crt"]))
	}
	if certificates[0] != certificates[1] {
		return errors.New("an upgrade has replaced the peer certificate")
	}
	return nil
}

// No upgrade replaces a certificate that is lost while pods use it, even if only the pods are left. The release's manifest restores it.
func keepsLostCertificate(r *release) error {
	const core = "api/v1/namespaces/" + namespace
	set := r.name + "-braid"
	manifest, err := r.helm.install(r.name)
	if err != nil {
		return err
	}
	secrets, err1 := objects[corev1.Secret](manifest, "Secret")
	sets, err2 := objects[appsv1.StatefulSet](manifest, "StatefulSet")
	if err := errors.Join(err1, err2, r.server.ask(http.MethodDelete, core+"/secrets/"+set+"-peer-tls", "")); err != nil {
		return err
	}
	const because = "-peer-tls is gone"
	if err := refused(r.change("image.tag=next"), because); err != nil {
		return err
	}
	pod := corev1.Pod{ObjectMeta: sets[0].Spec.Template.ObjectMeta, Spec: sets[0].Spec.Template.Spec}
	pod.Name, pod.Spec.Volumes = set+"-0", append(pod.Spec.Volumes, corev1.Volume{Name: "data"})
	err = errors.Join(r.server.ask(http.MethodPost, core+"/serviceaccounts", `{"metadata": {"name": "default"}}`),
		r.server.create(core+"/pods", pod), r.server.ask(http.MethodDelete, statefulSet(set), ""))
	if err := errors.Join(err, refused(r.change("image.tag=next"), because)); err != nil {
		return err
	}
	return errors.Join(r.server.create(core+"/secrets", secrets[0]), r.change("image.tag=next"))
}

// A standby follows backups until its promotion, and makes its own afterwards.
func promoteStandby(r *release) error {
	manifest, err := r.helm.install(r.name, "standby.from=s3://bucket/braid", "backup.secret=backup")
	if err != nil {
		return err
	}
	if err := errors.Join(has[appsv1.Deployment](manifest, "Deployment", 1), has[batchv1.CronJob](manifest, "CronJob", 1)); err != nil {
		return err
	}
	const backups = "backup.to=s3://bucket/braid-2,backup.follow=true"
	if err := refused(r.change(backups), "a standby cannot be backed up"); err != nil {
		return err
	}
	if err := r.change("standby.from=," + backups); err != nil {
		return err
	}
	manifest, err = r.helm.run("get", "manifest", r.name)
	if err == nil && (strings.Contains(manifest, "- restore\n") || !strings.Contains(manifest, "- follow\n")) {
		err = fmt.Errorf("a promoted standby should back up, and no longer restore: %s", manifest)
	}
	return err
}

func changeServers(r *release) error {
	const set = "year-braid"
	if _, err := r.helm.install(r.name, "image.repository=registry.example/braid", "tls.peers.generate=false"); err != nil {
		return err
	}
	for _, change := range []struct{ values, shows string }{
		{"image.tag=next", `"registry.example/braid:next"`},
		{"image.pullSecrets={registry}", `"imagePullSecrets"`},
		{"servers.resources.limits.memory=4Gi", `"4Gi"`},
		{"servers.flags.auto-compaction-retention=1h", "--auto-compaction-retention=1h"},
		{"spread.hosts=preferred,spread.zones=required", "DoNotSchedule"},
		{"pods.nodeSelector.pool=fast,pods.priorityClassName=high,pods.annotations.team=data", `"pool":"fast"`},
		{"service.type=LoadBalancer,monitoring.dashboards=true,backup.to=s3://bucket/braid,backup.secret=backup", ""},
		{"service.type=ClusterIP,backup.schedule=@daily,backup.keep=7d", ""},
		{"servers.disk.size=20480Mi", `"storage":"20Gi"`},
		{"tls.peers.secret=peers,tls.clients.secret=clients,servers.flags.peer-tls-optional=true", "--peer-tls-optional=true"},
		{"servers.flags.peer-tls-optional=false", "--peer-tls-optional=false"},
		{"servers.replicas=4,servers.members=4", `"replicas":4`},
	} {
		if err := errors.Join(r.change(change.values), r.shows(set, change.shows)); err != nil {
			return err
		}
	}
	// A scale-in restarts the other servers, so it waits until each can be stopped.
	fewer, err := r.helm.run("upgrade", r.name, r.helm.chart, "--dry-run=server", "--reset-then-reuse-values",
		"--set", "servers.replicas=3,servers.members=3")
	if err == nil && !strings.Contains(fewer, "- --without="+set+"-3\n") {
		err = fmt.Errorf("a scale-in could cost a quorum: %s", fewer)
	}
	if err != nil {
		return err
	}
	// Larger disks. There are no pods here that would have to be kept.
	if err := r.server.ask(http.MethodDelete, statefulSet(set), ""); err != nil {
		return err
	}
	return errors.Join(r.change("servers.disk.size=40Gi"), r.shows(set, `"storage":"40Gi"`, `"replicas":4`, "braid:next"))
}

// No job ever runs here. So each drain is one that has not ended, and no store may go.
func changeParts(r *release) error {
	const set = "grown-braid-store"
	if _, err := r.helm.install(r.name, "shape=parts"); err != nil {
		return err
	}
	if err := errors.Join(r.change("stores.replicas=5,proxies.replicas=3"), r.shows(set, `"replicas":5`)); err != nil {
		return err
	}
	if err := refused(r.change("stores.replicas=4"), "pre-upgrade hooks failed"); err != nil {
		return err
	}
	_, err := r.helm.run("rollback", r.name, "1", hookTimeout)
	if err := refused(err, "timed out waiting"); err != nil {
		return err
	}
	return r.shows(set, `"replicas":5`)
}

const hookTimeout = "--timeout=2s"

// A release, and the API server that has it.
type release struct {
	helm   *helm
	server *apiServer
	name   string
}

// Changes some values, and keeps the others.
func (r *release) change(values string) error {
	_, err := r.helm.run("upgrade", r.name, r.helm.chart, "--reset-then-reuse-values", hookTimeout, "--set", values)
	return err
}

// Whether the JSON of a StatefulSet has all of `parts`.
func (r *release) shows(set string, parts ...string) error {
	object, err := r.server.read(http.MethodGet, statefulSet(set), "")
	if err != nil {
		return err
	}
	for _, part := range parts {
		if !strings.Contains(object, part) {
			return fmt.Errorf("%s lacks %s: %s", set, part, object)
		}
	}
	return nil
}
