package main

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	networkingv1 "k8s.io/api/networking/v1"
	"sigs.k8s.io/yaml"
)

const policiesPage = "apis/networking.k8s.io/v1/namespaces/" + namespace + "/networkpolicies"

// Only the values add, change or remove a release's NetworkPolicy, whichever other policies its namespace has.
func policies(helm *helm, server *apiServer) error {
	const closed, open = "2380 from 1; 2379 2381 from 2", "2380 from 1; 2379 2381 from 0"
	const clients = "networkPolicy.from[0].podSelector.matchLabels.app=client"
	before, after := &release{helm, server, "before"}, &release{helm, server, "after"}
	if _, err := helm.install(before.name, "networkPolicy.enabled=true"); err != nil {
		return err
	}
	if err := server.ask(http.MethodPost, policiesPage, `{"metadata": {"name": "deny-all"}, "spec": {"podSelector": {}}}`); err != nil {
		return err
	}
	if _, err := helm.install(after.name, "networkPolicy.enabled=true"); err != nil {
		return err
	}
	if err := errors.Join(before.change("image.tag=next"), before.admits(open), after.admits(open)); err != nil {
		return err
	}
	// Each upgrade forgets the values of the one before.
	for _, step := range []struct{ values, admits string }{
		{clients, closed},
		{"image.tag=next", closed},
		{"image.tag=later", closed},
		{clients + ",networkPolicy.ports={15008}", "2380 15008 from 1; 2379 2381 15008 from 2"},
		{clients + ",networkPolicy.enabled=false", ""},
		{"image.tag=next", ""},
	} {
		_, err := helm.run("upgrade", before.name, helm.chart, "--set", step.values)
		if err := errors.Join(err, before.admits(step.admits)); err != nil {
			return fmt.Errorf("with %s: %w", step.values, err)
		}
	}
	// Gate::Since0_8: a release of the previous chart has a policy although its values ask for none, and its service has no annotation.
	for _, name := range []string{before.name, after.name} {
		err := server.ask(http.MethodPatch, "api/v1/namespaces/"+namespace+"/services/"+name+"-braid-peers?fieldManager=helm",
			`{"metadata": {"annotations": {"braid/network-policy": null}, "labels": {"app.kubernetes.io/version": "0.7.0"}}}`)
		if err != nil {
			return err
		}
	}
	// Beside another policy, that chart made none, although `enabled` was its default.
	_, err := helm.run("upgrade", before.name, helm.chart, "--set", "networkPolicy.enabled=true")
	if err := errors.Join(refused(err, "admits all clients"), before.admits("")); err != nil {
		return err
	}
	for range 2 {
		_, err := helm.run("upgrade", after.name, helm.chart, "--set", "image.tag=next")
		if err := errors.Join(err, after.admits(open)); err != nil {
			return fmt.Errorf("after the previous chart: %w", err)
		}
	}
	return deploysWithoutPolicies(helm, server)
}

// A deployer who may not read policies installs and upgrades the chart as it comes.
func deploysWithoutPolicies(helm *helm, server *apiServer) error {
	const rbac = "apis/rbac.authorization.k8s.io/v1/namespaces/" + namespace
	err := errors.Join(
		server.ask(http.MethodPost, rbac+"/roles", `{"metadata": {"name": "deployer"},
 "rules": [{"apiGroups": ["", "apps", "batch", "policy"], "resources": ["*"], "verbs": ["*"]}]}`),
		server.ask(http.MethodPost, rbac+"/rolebindings", `{"metadata": {"name": "deployer"},
 "roleRef": {"kind": "Role", "name": "deployer"}, "subjects": [{"kind": "User", "name": "deployer"}]}`))
	if err != nil {
		return err
	}
	deploy := func(values string) error {
		_, err := helm.run("upgrade", "--install", "limited", helm.chart, "--kube-as-user=deployer", "--set", values)
		return err
	}
	// The API server's authorizer learns of the role a moment later.
	if err := server.until(func() error { return deploy("image.tag=first") }); err != nil {
		return err
	}
	return errors.Join(deploy("image.tag=next"), refused(deploy("networkPolicy.enabled=true"), "forbidden"))
}

// Compares the rules of the release's policy, each as its ports and the number of its sources, with `wanted`. Empty: there is no policy.
func (r *release) admits(wanted string) error {
	text, err := r.server.read(http.MethodGet, policiesPage+"?fieldSelector=metadata.name="+r.name+"-braid-peers", "")
	var list networkingv1.NetworkPolicyList
	if err := errors.Join(err, yaml.Unmarshal([]byte(text), &list)); err != nil {
		return err
	}
	var rules []string
	for _, policy := range list.Items {
		for _, rule := range policy.Spec.Ingress {
			ports := ""
			for _, port := range rule.Ports {
				ports += port.Port.String() + " "
			}
			rules = append(rules, fmt.Sprintf("%sfrom %d", ports, len(rule.From)))
		}
	}
	if found := strings.Join(rules, "; "); found != wanted {
		return fmt.Errorf("the policy of %s admits %q, not %q", r.name, found, wanted)
	}
	return nil
}
