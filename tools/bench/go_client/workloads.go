// The workloads of an invented cluster: what all pods of a deployment have in common.
//
// The store is judged by how well it compresses these pods, so they must not be more alike than real ones. Workloads
// share only field names, defaults and sidecars; names, settings and hashes are drawn for each of them.
package main

import (
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"

	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
)

var words = strings.Fields(`access account admin agent alert api archive audit auth backend backoff batch billing
	broker bucket buffer cache cart catalog cert channel checkout client cluster config connect consumer cron customer
	database deadline debug delivery device domain driver edge email enable endpoint engine event export feature feed
	filter flag format fraud frontend gateway graph group grpc health history host identity idle image import index
	ingest interval inventory invoice issuer kafka key ledger level limit listen locale log market max media message
	metrics migration min mode model monitor notify offer order partition partner password path payment policy pool port
	postgres prefix price primary profile proxy publish query queue quota rank rate read redis region replica report
	request retry review risk role route rule sample schedule schema search secret server session shard shipping size
	socket storage stream sync tax template tenant thread timeout token topic trace upload url user vault version video
	wallet webhook window worker write zone`)

// dice makes the parts of pods. The same seeds give the same parts.
type dice struct{ *rand.Rand }

func diceOf(seed, stream int) dice {
	return dice{rand.New(rand.NewPCG(uint64(seed)*0x9e3779b97f4a7c15, uint64(stream)))}
}

func (d dice) between(low, high int) int { return low + d.IntN(high-low+1) }

func (d dice) oneOf(choices ...string) string { return choices[d.IntN(len(choices))] }

func (d dice) letters(alphabet string, length int) string {
	text := make([]byte, length)
	for at := range text {
		text[at] = alphabet[d.IntN(len(alphabet))]
	}
	return string(text)
}

func (d dice) hex(length int) string {
	var random []byte
	for 2*len(random) < length {
		random = binary.BigEndian.AppendUint64(random, d.Uint64())
	}
	return hex.EncodeToString(random)[:length]
}

// suffix is what Kubernetes appends to a generated name.
func (d dice) suffix(length int) string { return d.letters("bcdfghjklmnpqrstvwxz2456789", length) }

func (d dice) uid() string {
	return d.hex(8) + "-" + d.hex(4) + "-4" + d.hex(3) + "-" + d.letters("89ab", 1) + d.hex(3) + "-" + d.hex(12)
}

func (d dice) address() string {
	return fmt.Sprintf("10.%d.%d.%d", d.between(100, 255), d.between(100, 255), d.between(100, 255))
}

func (d dice) words(low, high int, separator string) string {
	chosen := make([]string, d.between(low, high))
	for at := range chosen {
		chosen[at] = d.oneOf(words...)
	}
	return strings.Join(chosen, separator)
}

// setting returns the value of a variable, an argument or an annotation.
func (d dice) setting() string {
	switch d.IntN(9) {
	case 0:
		return d.oneOf("true", "false", "info", "production", "json")
	case 1:
		return fmt.Sprint(d.IntN(60_000), d.oneOf("", "", "s", "ms"))
	case 2, 3:
		return fmt.Sprintf("http://%s.%s.svc.cluster.local:%d", d.words(1, 3, "-"), d.words(1, 2, "-"), d.between(3000, 9999))
	case 4:
		return fmt.Sprintf("%s.%s.eu-west-1.db.example.com", d.words(2, 3, "-"), d.suffix(12))
	case 5:
		return d.oneOf(d.uid(), d.hex(32))
	case 6:
		return "/" + d.words(2, 5, "/")
	default:
		return d.words(1, 6, d.oneOf(",", ".", "-"))
	}
}

func (d dice) variable() core.EnvVar {
	variable := core.EnvVar{Name: strings.ToUpper(d.words(2, 4, "_"))}
	source := core.LocalObjectReference{Name: d.words(2, 3, "-")}
	switch d.IntN(12) {
	case 0, 1:
		variable.ValueFrom = &core.EnvVarSource{SecretKeyRef: &core.SecretKeySelector{LocalObjectReference: source, Key: d.words(1, 2, "-")}}
	case 2:
		path := d.oneOf("metadata.name", "metadata.namespace", "status.podIP", "status.hostIP", "spec.nodeName")
		variable.ValueFrom = &core.EnvVarSource{FieldRef: &core.ObjectFieldSelector{APIVersion: "v1", FieldPath: path}}
	default:
		variable.Value = d.setting()
	}
	return variable
}

func (d dice) probe(port int32) *core.Probe {
	get := &core.HTTPGetAction{Path: d.oneOf("/healthz", "/readyz", "/"+d.words(1, 2, "/")), Port: intstr.FromInt32(port), Scheme: "HTTP"}
	return &core.Probe{
		ProbeHandler: core.ProbeHandler{HTTPGet: get}, InitialDelaySeconds: d.Int32N(60), TimeoutSeconds: 1 + d.Int32N(5),
		PeriodSeconds: 5 + d.Int32N(25), SuccessThreshold: 1, FailureThreshold: 3,
	}
}

func (d dice) resources() core.ResourceList {
	return core.ResourceList{
		"cpu":    resource.MustParse(fmt.Sprint(50*d.between(1, 40), "m")),
		"memory": resource.MustParse(fmt.Sprint(64*d.between(1, 64), "Mi")),
	}
}

// addContainer gives the pod a container and the volumes that it mounts.
func (d dice) addContainer(spec *core.PodSpec, name string, variables int) {
	port := int32(d.between(3000, 9999))
	container := core.Container{
		Name: name, Image: fmt.Sprintf("registry.example.com/%s/%s:v%d.%d.%d", d.oneOf(words...), name, d.IntN(5), d.IntN(40), d.IntN(20)),
		Ports:         []core.ContainerPort{{Name: d.oneOf("http", "grpc", "metrics"), ContainerPort: port, Protocol: "TCP"}},
		Resources:     core.ResourceRequirements{Limits: d.resources(), Requests: d.resources()},
		LivenessProbe: d.probe(port), ReadinessProbe: d.probe(port),
		TerminationMessagePath: "/dev/termination-log", TerminationMessagePolicy: "File", ImagePullPolicy: "IfNotPresent",
		SecurityContext: &core.SecurityContext{
			Capabilities: &core.Capabilities{Drop: []core.Capability{"ALL"}}, RunAsUser: new(d.Int64N(65_535)), AllowPrivilegeEscalation: new(false),
		},
	}
	for range d.IntN(8) {
		container.Args = append(container.Args, "--"+d.words(1, 3, "-")+"="+d.setting())
	}
	for range variables {
		container.Env = append(container.Env, d.variable())
	}
	for range d.between(1, 4) {
		source := core.LocalObjectReference{Name: d.words(1, 3, "-") + "-" + d.suffix(10)}
		volume := core.Volume{Name: d.words(2, 3, "-"), VolumeSource: []core.VolumeSource{
			{EmptyDir: &core.EmptyDirVolumeSource{}},
			{Secret: &core.SecretVolumeSource{SecretName: source.Name, DefaultMode: new(int32(0o644))}},
			{ConfigMap: &core.ConfigMapVolumeSource{LocalObjectReference: source, DefaultMode: new(int32(0o644))}},
		}[d.IntN(3)]}
		spec.Volumes = append(spec.Volumes, volume)
		mount := core.VolumeMount{Name: volume.Name, MountPath: d.oneOf("/etc/", "/var/run/") + d.words(1, 3, "/"), ReadOnly: d.IntN(2) == 0}
		container.VolumeMounts = append(container.VolumeMounts, mount)
	}
	spec.Containers = append(spec.Containers, container)
}

// workload returns the template of a deployment's pods.
func workload(number int) *core.Pod {
	d := diceOf(number, 0)
	name := d.words(2, 3, "-")
	pod := &core.Pod{
		ObjectMeta: meta.ObjectMeta{
			GenerateName: name, Namespace: diceOf(number%namespaces, 1).words(2, 2, "-"),
			Labels:      map[string]string{"app.kubernetes.io/name": name, "app.kubernetes.io/managed-by": "Helm"},
			Annotations: map[string]string{},
		},
		Spec: core.PodSpec{
			RestartPolicy: "Always", TerminationGracePeriodSeconds: new(int64(30)), DNSPolicy: "ClusterFirst",
			NodeSelector:       map[string]string{"kubernetes.io/os": "linux", "example.com/pool": d.oneOf(words...)},
			ServiceAccountName: name, DeprecatedServiceAccount: name, SchedulerName: "default-scheduler", EnableServiceLinks: new(true),
			SecurityContext: &core.PodSecurityContext{RunAsNonRoot: new(true), FSGroup: new(d.Int64N(65_535))},
			TopologySpreadConstraints: []core.TopologySpreadConstraint{{
				MaxSkew: 1, TopologyKey: "topology.kubernetes.io/zone", WhenUnsatisfiable: "ScheduleAnyway",
				LabelSelector: &meta.LabelSelector{MatchLabels: map[string]string{"app.kubernetes.io/name": name}},
			}},
		},
	}
	for range d.between(2, 7) {
		pod.Labels["example.com/"+d.words(1, 2, "-")] = d.words(1, 2, "-")
		pod.Annotations[d.oneOf(words...)+".example.com/"+d.words(1, 3, "-")] = d.setting()
	}
	d.addContainer(&pod.Spec, name, d.between(10, 38))
	d.addContainer(&pod.Spec, d.words(1, 2, "-"), d.between(2, 10))
	return pod
}

// admit adds what admission does: one of a few sidecars to most workloads, tolerations, and the token of the account.
func admit(spec *core.PodSpec, workload int, tokenVolume string) {
	if sidecar := workload % 6; sidecar < 4 {
		d := diceOf(sidecar, 2)
		d.addContainer(spec, d.oneOf(words...)+"-proxy", 18)
	}
	for _, taint := range []string{"not-ready", "unreachable"} {
		toleration := core.Toleration{Key: "node.kubernetes.io/" + taint, Operator: "Exists", Effect: "NoExecute", TolerationSeconds: new(int64(300))}
		spec.Tolerations = append(spec.Tolerations, toleration)
	}
	authority := core.ConfigMapProjection{
		LocalObjectReference: core.LocalObjectReference{Name: "kube-root-ca.crt"}, Items: []core.KeyToPath{{Key: "ca.crt", Path: "ca.crt"}},
	}
	token := core.ServiceAccountTokenProjection{ExpirationSeconds: new(int64(3607)), Path: "token"}
	projected := core.ProjectedVolumeSource{Sources: []core.VolumeProjection{{ServiceAccountToken: &token}, {ConfigMap: &authority}}}
	spec.Volumes = append(spec.Volumes, core.Volume{Name: tokenVolume, VolumeSource: core.VolumeSource{Projected: &projected}})
	mount := core.VolumeMount{Name: tokenVolume, ReadOnly: true, MountPath: "/var/run/secrets/kubernetes.io/serviceaccount"}
	for at := range spec.Containers {
		spec.Containers[at].VolumeMounts = append(spec.Containers[at].VolumeMounts, mount)
	}
}

// listKeys has the fields that identify an item, for the lists whose items are managed one by one.
var listKeys = map[string][]string{
	"containers": {"name"}, "env": {"name"}, "volumes": {"name"}, "volumeMounts": {"mountPath"}, "ownerReferences": {"uid"},
	"ports": {"containerPort", "protocol"}, "conditions": {"type"}, "podIPs": {"ip"},
	"topologySpreadConstraints": {"topologyKey", "whenUnsatisfiable"},
}

// managed returns the entry of a manager that has set all fields of `pod`.
func managed(manager, subresource string, at meta.Time, pod *core.Pod) meta.ManagedFieldsEntry {
	var tree any
	must(0, json.Unmarshal(must(json.Marshal(pod)), &tree))
	return meta.ManagedFieldsEntry{
		Manager: manager, Operation: "Update", APIVersion: "v1", Subresource: subresource, Time: &at,
		FieldsType: "FieldsV1", FieldsV1: &meta.FieldsV1{Raw: must(json.Marshal(fieldSet("", tree)))},
	}
}

// fieldSet turns the JSON value of the field `name` into Kubernetes' format FieldsV1.
func fieldSet(name string, value any) map[string]any {
	set := map[string]any{}
	switch value := value.(type) {
	case map[string]any:
		for field, inner := range value {
			set["f:"+field] = fieldSet(field, inner)
		}
	case []any:
		for _, item := range value {
			key := map[string]any{}
			for _, field := range listKeys[name] {
				key[field] = item.(map[string]any)[field]
			}
			if len(key) > 0 {
				set["k:"+string(must(json.Marshal(key)))] = fieldSet(name, item)
			}
		}
	}
	if len(set) > 0 && name != "" {
		set["."] = struct{}{}
	}
	return set
}
