package main

import (
	"fmt"
	"regexp"
	"strings"
)

var workload = regexp.MustCompile(`(?m)^ +containers:$`)

// Every pod has resources, so that a ResourceQuota admits it, and takes the values of `pods`.
func (h *helm) configuresAllPods() error {
	const pods = "pods.annotations.marked=here,pods.priorityClassName=high,pods.serviceAccountName=bucket"
	for values, count := range map[string]int{
		"backup.to=s3://b/braid,backup.follow=true": 5,
		"standby.from=s3://b/braid,shape=parts":     6,
		"backup.to=s3://b/braid":                    4,
	} {
		manifest, err := h.run("template", "x", h.chart, "--set", pods, "--set", values)
		if err != nil {
			return err
		}
		for _, object := range strings.Split(manifest, "\n---\n") {
			if !workload.MatchString(object) {
				continue
			}
			count--
			for _, setting := range []string{"marked: here", "priorityClassName: high", "serviceAccountName: bucket"} {
				if !strings.Contains(object, setting) {
					return fmt.Errorf("with %s, a pod lacks %q: %s", values, setting, object)
				}
			}
			if containers := strings.Count(object, " image: "); strings.Count(object, " limits:\n") != containers ||
				strings.Count(object, " requests:\n") != containers {
				return fmt.Errorf("with %s, a container lacks resources: %s", values, object)
			}
		}
		if count != 0 {
			return fmt.Errorf("with %s, %d kinds of pod are missing", values, count)
		}
	}
	return nil
}
