package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"sigs.k8s.io/yaml"
)

// The objects of a kind in a manifest. A field that the kind does not have is an error.
func objects[T any](manifest, kind string) ([]*T, error) {
	var found []*T
	for _, document := range strings.Split("\n"+manifest, "\n---\n") {
		var its metav1.PartialObjectMetadata
		if err := yaml.Unmarshal([]byte(document), &its); err != nil || its.Kind != kind {
			continue
		}
		object := new(T)
		if err := yaml.UnmarshalStrict([]byte(document), object); err != nil {
			return nil, fmt.Errorf("%s %s: %w", kind, its.Name, err)
		}
		found = append(found, object)
	}
	return found, nil
}

// What would run in pods, as processes of this machine. Each has an address of its own, 127.0.80.N, in the place of its name.
type pods struct {
	braid, dir string
	all        []*pod
	// Names of the cluster's DNS, each followed by its address.
	names []string
}

type pod struct {
	name, address string
	template      corev1.PodTemplateSpec
	process       *process
}

// Starts all pods of a manifest, and waits until each is ready.
func start(manifest, braid, dir string) (*pods, error) {
	p := &pods{braid: braid, dir: dir}
	sets, err := objects[appsv1.StatefulSet](manifest, "StatefulSet")
	if err != nil {
		return nil, err
	}
	for _, set := range sets {
		for i := range *set.Spec.Replicas {
			it := p.add(fmt.Sprintf("%s-%d", set.Name, i), set.Spec.Template)
			p.names = append(p.names, fmt.Sprintf("%s.%s.%s.svc", it.name, set.Spec.ServiceName, namespace), it.address)
		}
	}
	deployments, err := objects[appsv1.Deployment](manifest, "Deployment")
	if err != nil {
		return nil, err
	}
	for _, deployment := range deployments {
		for i := range *deployment.Spec.Replicas {
			p.add(fmt.Sprintf("%s-x%d", deployment.Name, i), deployment.Spec.Template)
		}
	}
	services, err := objects[corev1.Service](manifest, "Service")
	if err != nil {
		return nil, err
	}
	for _, service := range services {
		for _, it := range p.all {
			if service.Spec.ClusterIP != "None" && labels.SelectorFromSet(service.Spec.Selector).Matches(labels.Set(it.template.Labels)) {
				p.names = append(p.names, fmt.Sprintf("%s.%s.svc", service.Name, namespace), it.address)
				break
			}
		}
	}
	for i, it := range p.all {
		command, err := p.command(it, it.template.Spec.Containers[0], i)
		if err == nil {
			it.process, err = run(it.name, p.log(it), command)
		}
		if err != nil {
			return nil, errors.Join(err, p.stop())
		}
	}
	for _, it := range p.all {
		if err := it.process.until(it.ready); err != nil {
			return nil, errors.Join(err, p.stop())
		}
	}
	return p, nil
}

func (p *pods) add(name string, template corev1.PodTemplateSpec) *pod {
	it := &pod{name: name, address: fmt.Sprintf("127.0.80.%d", len(p.all)+1), template: template}
	p.all = append(p.all, it)
	return it
}

func (p *pods) log(it *pod) string { return filepath.Join(p.dir, it.name+".log") }

// What its probe says.
func (it *pod) ready() error {
	container := it.template.Spec.Containers[0]
	probe := container.ReadinessProbe.HTTPGet
	for _, port := range container.Ports {
		if port.Name == probe.Port.StrVal {
			return fetch(fmt.Sprintf("http://%s:%d%s", it.address, port.ContainerPort, probe.Path), "")
		}
	}
	return fmt.Errorf("%s has no port %s", it.name, probe.Port.StrVal)
}

// The command line of a container, with what it would find in its pod: variables, names, folders.
func (p *pods) command(it *pod, container corev1.Container, number int) (*exec.Cmd, error) {
	folders := map[string]string{}
	for _, mount := range container.VolumeMounts {
		folder, err := p.folder(it, mount.Name)
		if err != nil {
			return nil, err
		}
		folders[mount.MountPath] = folder
	}
	var variables []string
	fields := map[string]string{
		"metadata.name": it.name, "spec.nodeName": fmt.Sprint("machine-", number),
		// One does not know where it is.
		"metadata.labels['topology.kubernetes.io/zone']": []string{"a", "b", ""}[number%3],
	}
	command := exec.Command(p.braid)
	command.Env = []string{"TMPDIR=" + folders["/tmp"]}
	for _, variable := range container.Env {
		value := variable.Value
		if variable.ValueFrom != nil {
			value = fields[variable.ValueFrom.FieldRef.FieldPath]
		}
		variables = append(variables, "$("+variable.Name+")", value)
		command.Env = append(command.Env, p.here(variable.Name+"="+value, it, folders))
	}
	for _, arg := range container.Args {
		command.Args = append(command.Args, p.here(strings.NewReplacer(variables...).Replace(arg), it, folders))
	}
	return command, nil
}

// A flag, variable or value as it has to be on this machine.
func (p *pods) here(text string, it *pod, folders map[string]string) string {
	name, value, found := strings.Cut(text, "=")
	if !found {
		name, value = "", text
	} else {
		name += "="
	}
	for path, folder := range folders {
		if value == path || strings.HasPrefix(value, path+"/") {
			return name + folder + strings.TrimPrefix(value, path)
		}
	}
	return name + strings.NewReplacer(append(p.names, "0.0.0.0", it.address)...).Replace(value)
}

// Where a volume is: shared if it is a secret or a claim, else the pod's own.
func (p *pods) folder(it *pod, volume string) (string, error) {
	// A StatefulSet names its claims in the same way.
	folder := filepath.Join(p.dir, volume+"-"+it.name)
	for _, known := range it.template.Spec.Volumes {
		if known.Name == volume && known.Secret != nil {
			return p.secret(known.Secret.SecretName)
		}
		if known.Name == volume && known.PersistentVolumeClaim != nil {
			folder = filepath.Join(p.dir, known.PersistentVolumeClaim.ClaimName)
		}
	}
	return folder, os.MkdirAll(folder, 0o700)
}

// A certificate for every pod, with the names of files that secrets have.
func (p *pods) secret(name string) (string, error) {
	folder := filepath.Join(p.dir, "secret-"+name)
	if _, err := os.Stat(folder); err == nil {
		return folder, nil
	}
	var hosts []string
	for _, it := range p.all {
		hosts = append(hosts, it.address)
	}
	maker := exec.Command(p.braid, "certificates", folder, "--name", name, "--hosts", strings.Join(hosts, ","))
	if said, err := maker.CombinedOutput(); err != nil {
		return "", fmt.Errorf("%w: %s", err, said)
	}
	for from, to := range map[string]string{"ca.pem": "ca.crt", name + ".pem": "tls.crt", name + "-key.pem": "tls.key"} {
		if err := os.Rename(filepath.Join(folder, from), filepath.Join(folder, to)); err != nil {
			return "", err
		}
	}
	return folder, nil
}

// Runs the containers of a job, or of one that comes again and again, to their end.
func (p *pods) job(manifest, name string) error {
	jobs, err := objects[batchv1.Job](manifest, "Job")
	if err != nil {
		return err
	}
	again, err := objects[batchv1.CronJob](manifest, "CronJob")
	if err != nil {
		return err
	}
	for _, job := range again {
		jobs = append(jobs, &batchv1.Job{ObjectMeta: job.ObjectMeta, Spec: job.Spec.JobTemplate.Spec})
	}
	for _, job := range jobs {
		if job.Name != name {
			continue
		}
		it := &pod{name: name, template: job.Spec.Template}
		for _, container := range append(job.Spec.Template.Spec.InitContainers, job.Spec.Template.Spec.Containers...) {
			command, err := p.command(it, container, 0)
			if err != nil {
				return err
			}
			if said, err := command.CombinedOutput(); err != nil {
				return fmt.Errorf("%s: %v: %w: %s", name, command.Args, err, said)
			}
		}
		return nil
	}
	return fmt.Errorf("there is no job %s", name)
}

// Puts a key at one server, and reads it at each.
func (p *pods) put() error {
	if err := fetch("http://"+p.all[0].address+":2379/v3/kv/put", `{"key": "aGVsbG8=", "value": "d29ybGQ="}`); err != nil {
		return err
	}
	for _, it := range p.all {
		if err := fetch("http://"+it.address+":2379/v3/kv/range", `{"key": "aGVsbG8="}`, "d29ybGQ="); err != nil {
			return err
		}
	}
	return nil
}

// Gets a page, or posts `body` to it. Its answer must have all of `parts`.
func fetch(url, body string, parts ...string) error {
	client := http.Client{Timeout: 10 * time.Second}
	method := http.MethodGet
	if body != "" {
		method = http.MethodPost
	}
	request, err := http.NewRequest(method, url, bytes.NewBufferString(body))
	if err != nil {
		return err
	}
	answer, err := client.Do(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		return err
	}
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s: %s", url, answer.Status, text)
	}
	for _, part := range parts {
		if !strings.Contains(string(text), part) {
			return fmt.Errorf("%s lacks %s: %s", url, part, text)
		}
	}
	return nil
}

// Ends what was started, all at once.
func (p *pods) stop() error {
	var ends sync.WaitGroup
	ended := make([]error, len(p.all))
	for i, it := range p.all {
		if it.process != nil {
			ends.Go(func() { ended[i] = it.process.stop() })
		}
	}
	ends.Wait()
	return errors.Join(ended...)
}
