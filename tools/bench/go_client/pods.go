// Pods of 10 to 20 kB, with the keys and the encoding that an API server gives them.
//
// Encoding a pod costs more than storing it. So each workload is encoded once, as a form with blanks of fixed widths
// for all that differs between its pods and their versions.
package main

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
)

const (
	podPrefix     = "/registry/pods/"
	workloadCount = 400
	variants      = 3 // forms of a workload: they differ in the containers that have restarted
	namespaces    = 60
	nodes         = 5000
	podsInBlock   = 50 * workloadCount // within a block, the pods of a workload belong to one ReplicaSet
	month         = 30 * 24 * 3600
)

// origin is the source of all that is written into the blanks.
type origin struct {
	workload                        int
	hash, suffix                    string
	created, changed                int64
	ofSet, ofPod, ofNode, ofVersion dice
}

// originOf returns that of a version of a pod. Pods with consecutive numbers belong to unrelated workloads.
func originOf(number, version int) *origin {
	p := &origin{ofPod: diceOf(number, 3), ofVersion: diceOf(number, 6+version)}
	p.workload, p.ofNode = p.ofPod.IntN(workloadCount), diceOf(p.ofPod.IntN(nodes), 4)
	p.ofSet = diceOf(number/podsInBlock*workloadCount+p.workload, 5)
	// Random letters alone would give two of a million pods the same name.
	p.hash, p.suffix = p.ofSet.suffix(10), fmt.Sprintf("%s%04x", p.ofPod.suffix(2), number%podsInBlock)
	p.created = 1_780_000_000 + p.ofPod.Int64N(month)
	p.changed = p.created + p.ofVersion.Int64N(month)
	return p
}

func podKey(number int) string {
	p := originOf(number, 0)
	return keyPrefixes()[p.workload] + p.hash + "-" + p.suffix
}

// encodedPod returns a version of a pod. Versions differ in their status, as after a restart of the containers.
func encodedPod(number, version int) []byte {
	p := originOf(number, version)
	form := forms()[p.workload][p.ofVersion.IntN(variants)]
	encoded := bytes.Clone(form.encoded)
	for _, blank := range form.blanks {
		text := blank.text(p)
		for _, place := range blank.places {
			copy(encoded[place:], text)
		}
	}
	return encoded
}

var keyPrefixes = sync.OnceValue(func() (all [workloadCount]string) {
	for number := range all {
		pod := workload(number)
		all[number] = podPrefix + pod.Namespace + "/" + pod.GenerateName + "-"
	}
	return all
})

var forms = sync.OnceValue(func() (all [workloadCount][variants]*form) {
	for number := range workloadCount {
		for variant := range variants {
			all[number][variant] = formOf(number, variant)
		}
	}
	return all
})

type form struct {
	encoded []byte
	blanks  []blank
	example *origin
}

type blank struct {
	text    func(*origin) string // always of the same length
	example string
	places  []int
}

// blank returns the text of the example, by which its places are found after the encoding.
func (f *form) blank(text func(*origin) string) string {
	f.blanks = append(f.blanks, blank{text: text, example: text(f.example)})
	return f.blanks[len(f.blanks)-1].example
}

// time is a blank for seconds since 1970, which protobuf writes as a varint.
func (f *form) time(seconds func(*origin) int64) meta.Time {
	example, _ := binary.Uvarint([]byte(f.blank(func(p *origin) string { return string(binary.AppendUvarint(nil, uint64(seconds(p)))) })))
	return meta.Unix(int64(example), 0)
}

func (f *form) recently() meta.Time {
	return f.time(func(p *origin) int64 { return p.changed - p.ofVersion.Int64N(300) })
}

func (f *form) containerID() string {
	return f.blank(func(p *origin) string { return p.ofVersion.hex(64) })
}

func formOf(number, variant int) *form {
	f := &form{example: originOf(number, 0)}
	pod := workload(number)
	name, created := pod.GenerateName, f.time(func(p *origin) int64 { return p.created })

	hash := f.blank(func(p *origin) string { return p.hash })
	pod.GenerateName, pod.Labels["pod-template-hash"] = name+"-"+hash+"-", hash
	pod.Annotations["checksum/config"] = f.blank(func(p *origin) string { return p.ofSet.hex(64) })
	pod.Annotations["kubectl.kubernetes.io/restartedAt"] = f.blank(func(p *origin) string {
		return time.Unix(1_777_000_000+p.ofSet.Int64N(month), 0).UTC().Format(time.RFC3339)
	})
	pod.OwnerReferences = []meta.OwnerReference{{
		APIVersion: "apps/v1", Kind: "ReplicaSet", Name: name + "-" + hash, Controller: new(true), BlockOwnerDeletion: new(true),
		UID: types.UID(f.blank(func(p *origin) string { return p.ofSet.uid() })),
	}}
	ofController := managed("kube-controller-manager", "", created, pod)

	// The API server, its admission and the scheduler add fields that have no manager.
	pod.Name, pod.CreationTimestamp = pod.GenerateName+f.blank(func(p *origin) string { return p.suffix }), created
	pod.UID, pod.Generation = types.UID(f.blank(func(p *origin) string { return p.ofPod.uid() })), 1
	admit(&pod.Spec, number, "kube-api-access-"+f.blank(func(p *origin) string { return p.ofPod.suffix(5) }))
	pod.Spec.NodeName = f.blank(func(p *origin) string { return "node-" + p.ofNode.hex(8) + "-" + p.ofNode.suffix(4) }) + ".eu-west-1.compute.internal"

	pod.Status = f.status(pod.Spec.Containers, created, variant)
	pod.Annotations["cni.projectcalico.org/containerID"] = f.containerID()
	pod.Annotations["cni.projectcalico.org/podIP"] = pod.Status.PodIP + "/32"
	pod.ManagedFields = []meta.ManagedFieldsEntry{ofController, managed("kubelet", "status", f.recently(), &core.Pod{Status: pod.Status})}

	wrapped := runtime.Unknown{TypeMeta: runtime.TypeMeta{APIVersion: "v1", Kind: "Pod"}, Raw: must(pod.Marshal())}
	f.encoded = slices.Concat([]byte("k8s\x00"), must(wrapped.Marshal()))
	for at := range f.blanks {
		f.blanks[at].places = placesOf(f.blanks[at].example, f.encoded)
	}
	return f
}

func placesOf(text string, encoded []byte) (places []int) {
	for from := 0; ; from += len(text) {
		found := bytes.Index(encoded[from:], []byte(text))
		if found < 0 {
			return places
		}
		from += found
		places = append(places, from)
	}
}

func (f *form) status(containers []core.Container, created meta.Time, restarted int) core.PodStatus {
	host := f.blank(func(p *origin) string { return p.ofNode.address() })
	address := f.blank(func(p *origin) string { return p.ofPod.address() })
	status := core.PodStatus{
		Phase: "Running", QOSClass: "Burstable", StartTime: &created,
		HostIP: host, HostIPs: []core.HostIP{{IP: host}}, PodIP: address, PodIPs: []core.PodIP{{IP: address}},
	}
	for _, kind := range []core.PodConditionType{"PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"} {
		status.Conditions = append(status.Conditions, core.PodCondition{Type: kind, Status: "True", LastTransitionTime: f.recently()})
	}
	for at, container := range containers {
		status.ContainerStatuses = append(status.ContainerStatuses, f.containerStatus(container, at < restarted))
	}
	return status
}

func (f *form) containerStatus(container core.Container, restarted bool) core.ContainerStatus {
	status := core.ContainerStatus{
		Name: container.Name, Image: container.Image, ContainerID: "containerd://" + f.containerID(),
		ImageID: container.Image + "@sha256:" + f.blank(func(p *origin) string { return p.ofSet.hex(64) }),
		State:   core.ContainerState{Running: &core.ContainerStateRunning{StartedAt: f.recently()}},
		Ready:   true, Started: new(true), Resources: &container.Resources,
	}
	if restarted {
		status.RestartCount = 1
		status.LastTerminationState.Terminated = &core.ContainerStateTerminated{
			ExitCode: 137, Reason: "OOMKilled", StartedAt: f.recently(), FinishedAt: f.recently(), ContainerID: "containerd://" + f.containerID(),
		}
	}
	for _, mount := range container.VolumeMounts {
		status.VolumeMounts = append(status.VolumeMounts, core.VolumeMountStatus{Name: mount.Name, MountPath: mount.MountPath, ReadOnly: mount.ReadOnly})
	}
	return status
}
