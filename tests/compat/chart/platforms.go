package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/yaml"
)

const platformValues = `
labels: {team: data}
pods:
  labels: {team: pods}
  platformAssignsUser: true
  securityContext: {supplementalGroups: [1000680000]}
  volumes: [{name: agent, configMap: {name: agent}}]
servers: &role
  sidecars: [{name: agent, image: agent, volumeMounts: [{name: agent, mountPath: /agent}]}]
placement: *role
stores: *role
proxies: *role
jobs: *role
networkPolicy: {enabled: true}
backup: {to: "s3://bucket/braid", follow: true}
monitoring: {dashboards: true}
`

// The chart leaves the user to the platform, takes labels and sidecars, and can be part of another chart.
func platforms(helm *helm, server *apiServer, dir string) error {
	values := filepath.Join(dir, "platform.yaml")
	if err := os.WriteFile(values, []byte(platformValues), 0o600); err != nil {
		return err
	}
	for shape, count := range map[string]int{"servers": 5, "parts": 7} {
		r := &release{helm, server, "on-" + shape}
		// A running release takes the values too, although its selectors and disks are immutable.
		if _, err := helm.install(r.name, "shape="+shape); err != nil {
			return err
		}
		if shape == "servers" {
			if err := r.shows("on-servers-braid", `"runAsUser":2379`, `"runAsGroup":2379`, `"fsGroup":2379`); err != nil {
				return err
			}
		}
		_, err1 := helm.run("upgrade", r.name, helm.chart, "--values", values, "--set", "shape="+shape)
		manifest, err2 := helm.run("get", "manifest", r.name)
		hooks, err3 := helm.run("get", "hooks", r.name)
		if err := errors.Join(err1, err2, err3); err != nil {
			return err
		}
		if err := hasPlatformValues(manifest+"\n"+hooks, count); err != nil {
			return fmt.Errorf("shape=%s: %w", shape, err)
		}
	}
	return isOptional(helm, filepath.Join(dir, "parent"))
}

// Whether all objects of a manifest, and its `count` kinds of pod, have what platformValues asks for.
func hasPlatformValues(manifest string, count int) error {
	for _, document := range strings.Split(manifest, "\n---\n") {
		var its metav1.PartialObjectMetadata
		if err := yaml.Unmarshal([]byte(document), &its); err != nil || its.Kind != "" && its.Labels["team"] != "data" {
			return errors.Join(err, fmt.Errorf("an object lacks its label: %s", document))
		}
	}
	templates, err := podTemplates(manifest)
	if err != nil || len(templates) != count {
		return errors.Join(err, fmt.Errorf("there are %d kinds of pod, not %d", len(templates), count))
	}
	for _, pod := range templates {
		user, first := pod.Spec.SecurityContext, pod.Spec.InitContainers
		switch {
		case user.RunAsUser != nil || user.RunAsGroup != nil || user.FSGroup != nil || !*user.RunAsNonRoot:
			return fmt.Errorf("a pod chooses its user: %v", pod)
		case len(user.SupplementalGroups) != 1 || pod.Labels["team"] != "pods":
			return fmt.Errorf("a pod lacks its group or its label: %v", pod)
		case len(first) == 0 || first[0].Name != "agent" || *first[0].RestartPolicy != corev1.ContainerRestartPolicyAlways:
			return fmt.Errorf("a pod lacks a sidecar that starts first and lets it complete: %v", pod)
		}
	}
	return nil
}

func podTemplates(manifest string) (found []corev1.PodTemplateSpec, err error) {
	sets, err1 := objects[appsv1.StatefulSet](manifest, "StatefulSet")
	for _, it := range sets {
		found = append(found, it.Spec.Template)
	}
	deployments, err2 := objects[appsv1.Deployment](manifest, "Deployment")
	for _, it := range deployments {
		found = append(found, it.Spec.Template)
	}
	jobs, err3 := objects[batchv1.Job](manifest, "Job")
	for _, it := range jobs {
		found = append(found, it.Spec.Template)
	}
	cronJobs, err4 := objects[batchv1.CronJob](manifest, "CronJob")
	for _, it := range cronJobs {
		found = append(found, it.Spec.JobTemplate.Spec.Template)
	}
	return found, errors.Join(err1, err2, err3, err4)
}

// Another chart switches this one on and off with a condition.
func isOptional(helm *helm, parent string) error {
	const chart = `{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{name: braid, version: "*", condition: braid.enabled}]}`
	if err := os.CopyFS(filepath.Join(parent, "charts", "braid"), os.DirFS(helm.chart)); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(parent, "Chart.yaml"), []byte(chart), 0o600); err != nil {
		return err
	}
	for sets, enabled := range []string{"false", "true"} {
		_, err1 := helm.run("upgrade", "--install", "shop", parent, "--set", "braid.enabled="+enabled)
		manifest, err2 := helm.run("get", "manifest", "shop")
		if err := errors.Join(err1, err2, has[appsv1.StatefulSet](manifest, "StatefulSet", sets)); err != nil {
			return err
		}
	}
	return nil
}
