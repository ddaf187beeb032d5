// Command chart checks the Helm chart of docs/deploy/helm/braid. A real API server takes what it makes, and the processes are
// started as their pods would start them: from nothing to a backup, and to a store that is emptied before it goes.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

func main() {
	braid := flag.String("braid", "", "the program braid")
	tools := flag.String("tools", "", "the folder with helm and kube-apiserver")
	chart := flag.String("chart", "", "the folder of the chart")
	flag.Parse()
	if err := check(*braid, *tools, *chart); err != nil {
		fmt.Fprintln(os.Stderr, "chart:", err)
		os.Exit(1)
	}
}

// The namespace of all releases.
const namespace = "data"

func check(braid, tools, chart string) (failed error) {
	dir, err := os.MkdirTemp("", "braid-chart-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	server, err := startAPIServer(filepath.Join(tools, "kube-apiserver"), dir)
	if err != nil {
		return err
	}
	defer func() { failed = errors.Join(failed, server.stop()) }()
	helm := &helm{filepath.Join(tools, "helm"), chart, filepath.Join(dir, "helm"), server.kubeconfig}
	if err := helm.names(braid); err != nil {
		return err
	}
	if err := helm.refuses(); err != nil {
		return err
	}
	if err := helm.configuresAllPods(); err != nil {
		return err
	}
	if err := helm.knowsOthers(); err != nil {
		return err
	}
	if err := firstYear(helm, server); err != nil {
		return fmt.Errorf("changes of values: %w", err)
	}
	if err := policies(helm, server); err != nil {
		return fmt.Errorf("the network policy: %w", err)
	}
	if err := platforms(helm, server, dir); err != nil {
		return fmt.Errorf("what platforms ask for: %w", err)
	}
	if err := servers(helm, server, braid, filepath.Join(dir, "servers")); err != nil {
		return fmt.Errorf("three servers: %w", err)
	}
	if err := parts(helm, braid, filepath.Join(dir, "parts")); err != nil {
		return fmt.Errorf("placement, stores and proxies apart: %w", err)
	}
	fmt.Println("The chart: taken by an API server, its processes serve, back up and empty a store")
	return nil
}

// The chart as it comes.
func servers(helm *helm, server *apiServer, braid, dir string) (failed error) {
	manifest, err := helm.install("kv")
	if err != nil {
		return err
	}
	// What was said of another number is no leave.
	err = helm.upgradeFails("kv", "kv-braid-2 has data: `etcdctl member remove`", "servers.replicas=2", "servers.members=3")
	if err != nil {
		return err
	}
	if err := helm.upgradeFails("kv", "kv-braid-3 is not a member yet: `etcdctl member add`", "servers.replicas=4"); err != nil {
		return err
	}
	if _, err := helm.upgrade("kv", "servers.replicas=4", "servers.members=4"); err != nil {
		return err
	}
	if err := helm.upgradeFails("kv", "shape=parts would replace this release by an empty cluster", "shape=parts"); err != nil {
		return err
	}
	if err := disks(helm, server); err != nil {
		return err
	}
	if err := helm.upgradeFails("kv", "trust only the generated CA", "tls.peers.secret=peers"); err != nil {
		return err
	}
	if err := protectsPeers(&release{helm, server, "plain"}, manifest); err != nil {
		return err
	}
	if err := endsTLS(helm); err != nil {
		return err
	}
	// An update would stop a second one.
	if err := server.podsReady("kv-braid", 3, 2); err != nil {
		return err
	}
	if err := helm.upgradeFails("kv", "only 2 of 3 pods of kv-braid are ready", "image.tag=next"); err != nil {
		return err
	}
	if _, err := helm.upgrade("kv", "image.tag=next", "updateWhileDown=true"); err != nil {
		return err
	}
	cluster, err := start(manifest, braid, dir)
	if err != nil {
		return err
	}
	defer func() { failed = errors.Join(failed, cluster.stop()) }()
	if err := cluster.put(); err != nil {
		return err
	}
	return recoverQuorum(helm, cluster)
}

// What the chart says of disks that are there already.
func disks(helm *helm, server *apiServer) error {
	if err := helm.upgradeFails("kv", "cannot change the disks of kv-braid from 20Gi to 40960Mi", "servers.disk.size=40960Mi"); err != nil {
		return err
	}
	if err := helm.upgradeFails("kv", `cannot change the disks of kv-braid from class "" to "fast"`, "servers.disk.class=fast"); err != nil {
		return err
	}
	// The same size in another unit.
	if _, err := helm.upgrade("kv", "servers.disk.size=20480Mi"); err != nil {
		return err
	}
	if err := server.claim("data-old-braid-placement-0", "old"); err != nil {
		return err
	}
	_, err := helm.run("install", "old", helm.chart, "--dry-run=server")
	return refused(err, "an empty cluster beside the disks of an earlier release: set shape=parts")
}

// Processes that accept both may go back to no TLS. Their disks stay as they are, although Kubernetes writes 1.1Gi in another unit.
func endsTLS(helm *helm) error {
	const size = "servers.disk.size=1.1Gi"
	if _, err := helm.install("open", size, "tls.peers.secret=peers", "servers.flags.peer-tls-optional=true"); err != nil {
		return err
	}
	_, err := helm.upgrade("open", size, "tls.peers.generate=false")
	return err
}

// Everything that can be switched on without programs of others, and with certificates.
func parts(helm *helm, braid, dir string) (failed error) {
	values := []string{
		"shape=parts", "stores.replicas=4", "tls.clients.secret=clients", "tls.peers.secret=peers", "backup.to=/backup/braid",
		"backup.claim=backups", "monitoring.dashboards=true", "placement.flags.replicas=3", "stores.flags.block-cache-bytes=16777216",
	}
	manifest, err := helm.install("braid", values...)
	if err != nil {
		return err
	}
	if !strings.Contains(manifest, "--next-within=2h") {
		return fmt.Errorf("nobody would miss the backups: %s", manifest)
	}
	if strings.Count(manifest, "activeDeadlineSeconds: 86400") != 2 {
		return fmt.Errorf("a pod that cannot start would end the backups: %s", manifest)
	}
	if err := helm.upgradeFails("braid", "placement.replicas must remain 3", append(values, "placement.replicas=5")...); err != nil {
		return err
	}
	// Without the values of the release, helm takes those of the chart.
	if err := helm.upgradeFails("braid", "shape=servers would replace this release", "stores.replicas=5"); err != nil {
		return err
	}
	if err := helm.upgradeFails("braid", "there would be no more backups", "shape=parts,stores.replicas=5"); err != nil {
		return err
	}
	for _, reuse := range []string{"--reuse-values", "--reset-then-reuse-values"} {
		if _, err := helm.run("upgrade", "braid", helm.chart, "--dry-run=server", reuse, "--set", "image.tag=next"); err != nil {
			return err
		}
	}
	kept := []string{"shape=parts", "stores.replicas=4", "backup.to=/backup/braid", "backup.claim=backups"}
	if err := helm.upgradeFails("braid", "without tls.clients the clients of this release would be refused", kept...); err != nil {
		return err
	}
	if err := helm.upgradeFails("braid", "without tls.peers the pods that restart first",
		append(kept, "tls.clients.secret=clients", "tls.peers.generate=false")...); err != nil {
		return err
	}
	cluster, err := start(manifest, braid, dir)
	if err != nil {
		return err
	}
	defer func() { failed = errors.Join(failed, cluster.stop()) }()
	for _, job := range []string{"braid-backup", "braid-backup-full"} {
		if err := cluster.job(manifest, job); err != nil {
			return err
		}
	}
	// What a rollback to this release would do, which has as many stores as there are.
	rollback, err := helm.run("get", "hooks", "braid")
	if err != nil {
		return err
	}
	if !strings.Contains(rollback, "helm.sh/hook: pre-rollback\n") {
		return fmt.Errorf("a rollback would take stores away with their data: %s", rollback)
	}
	if err := cluster.job(rollback, "braid-drain"); err != nil {
		return err
	}
	// What Helm would do before it ends the last store.
	fewer, err := helm.upgrade("braid", append(values, "stores.replicas=3")...)
	if err != nil {
		return err
	}
	_, hooks, _ := strings.Cut(fewer, "HOOKS:\n")
	hooks, _, _ = strings.Cut(hooks, "MANIFEST:\n")
	if !strings.Contains(hooks, "helm.sh/hook: pre-upgrade,pre-rollback\n") {
		return fmt.Errorf("a store would go with its data: %s", fewer)
	}
	return cluster.job(hooks, "braid-drain")
}

// Helm, with a folder of its own for what it keeps.
type helm struct{ program, chart, home, kubeconfig string }

func (h *helm) run(args ...string) (string, error) {
	command := exec.Command(h.program, append(args, "--namespace", namespace, "--kubeconfig", h.kubeconfig)...)
	command.Env = append(os.Environ(), "HELM_CACHE_HOME="+h.home, "HELM_CONFIG_HOME="+h.home, "HELM_DATA_HOME="+h.home)
	said, err := command.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("helm %s: %w: %s", strings.Join(args, " "), err, said)
	}
	return string(said), nil
}

// Has the API server take a release, and returns its manifests.
func (h *helm) install(name string, values ...string) (string, error) {
	set := strings.Join(values, ",")
	if _, err := h.run("lint", "--strict", h.chart, "--set", set); err != nil {
		return "", err
	}
	if _, err := h.run("install", name, h.chart, "--create-namespace", "--set", set); err != nil {
		return "", err
	}
	return h.run("get", "manifest", name)
}

// Says what an upgrade would do.
func (h *helm) upgrade(name string, values ...string) (string, error) {
	return h.run("upgrade", name, h.chart, "--dry-run=server", "--set", strings.Join(values, ","))
}

func (h *helm) upgradeFails(name, because string, values ...string) error {
	_, err := h.upgrade(name, values...)
	if err := refused(err, because); err != nil {
		return fmt.Errorf("an upgrade with %v: %w", values, err)
	}
	return nil
}

// Whether an error is the refusal that it should be.
func refused(err error, because string) error {
	if err == nil || !strings.Contains(err.Error(), because) {
		return fmt.Errorf("it should be refused because %q, not: %v", because, err)
	}
	return nil
}

// The chart is for the image of this braid.
func (h *helm) names(braid string) error {
	said, err := exec.Command(braid, "--version").Output()
	if err != nil {
		return err
	}
	chart, err := h.run("show", "chart", h.chart)
	version, _, _ := strings.Cut(strings.TrimPrefix(strings.TrimSpace(string(said)), "braid "), "+")
	if err == nil && !strings.Contains(chart, "appVersion: "+version+"\n") {
		err = fmt.Errorf("the chart's appVersion should be %s:\n%s", version, chart)
	}
	return err
}

// Wrong values are refused with what is wrong.
func (h *helm) refuses() error {
	for values, because := range map[string]string{
		"servers.replicas=9":                         "/servers/replicas",
		"server.replicas=3":                          "'server' not allowed",
		"shape=server":                               "/shape",
		"placement.replicas=2":                       "/placement/replicas",
		"servers.disk.size=many":                     "/servers/disk/size",
		"servers.flags.data-dir=/elsewhere":          "the chart sets --data-dir itself",
		"servers.flags.Quota=1":                      "/servers/flags",
		"backup.to=ftp://nowhere":                    "/backup/to",
		"backup.to=/backup":                          "backup.claim must name",
		"spread.hosts=never":                         "/spread/hosts",
		"tls.clients.verify=perhaps":                 "/tls/clients/verify",
		"backup.schedule=hourly":                     "/backup/schedule",
		"backup.nextWithin=soon":                     "/backup/nextWithin",
		"backup.follow=true":                         "backup.follow needs backup.to",
		"standby.from=/backup":                       "backup.claim must name",
		"backup.keep=4w":                             "/backup/keep",
		"backup.keep=0d":                             "/backup/keep",
		"backup.nextWithin=0s":                       "/backup/nextWithin",
		"backup.to=s3:///braid":                      "/backup/to",
		"backup.to=s3://b/braid # daily":             "/backup/to",
		"networkPolicy.ports={0}":                    "/networkPolicy/ports",
		"servers.sidecars[0].image=x":                "/servers/sidecars",
		`labels.helm\.sh/chart=x`:                    "itself: remove it from labels",
		`pods.labels.app\.kubernetes\.io/instance=x`: "itself: remove it from pods.labels",
		"standby.cluster=old":                        "/standby/cluster",
	} {
		_, err := h.run("template", "x", h.chart, "--set", values)
		if err == nil || !strings.Contains(err.Error(), because) {
			return fmt.Errorf("--set %s should be refused with %q, not: %v", values, because, err)
		}
	}
	return nil
}
