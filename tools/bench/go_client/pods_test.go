package main

import (
	"bytes"
	"testing"

	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

func decoded(number, version int) (pod core.Pod, raw []byte) {
	var wrapped runtime.Unknown
	must(0, wrapped.Unmarshal(encodedPod(number, version)[4:]))
	must(0, pod.Unmarshal(wrapped.Raw))
	return pod, wrapped.Raw
}

func TestFilledFormsAreWhatKubernetesEncodes(t *testing.T) {
	seen, size := map[string]bool{}, 0
	for number := range 3000 {
		pod, raw := decoded(number, 1)
		later, _ := decoded(number, 2)
		if !bytes.Equal(must(pod.Marshal()), raw) || podKey(number) != podPrefix+pod.Namespace+"/"+pod.Name {
			t.Fatalf("pod %d is not canonical, or has another name than its key", number)
		}
		if later.UID != pod.UID || later.Spec.NodeName != pod.Spec.NodeName || later.Status.PodIP != pod.Status.PodIP {
			t.Fatalf("pod %d changes its identity", number)
		}
		for _, unique := range []string{pod.Name, string(pod.UID), pod.Status.ContainerStatuses[0].ContainerID, later.Status.ContainerStatuses[0].ContainerID} {
			if seen[unique] {
				t.Fatalf("pod %d repeats %s", number, unique)
			}
			seen[unique] = true
		}
		size += len(raw)
	}
	if mean := size / 3000; mean < 15_500 || mean > 16_500 {
		t.Fatalf("the mean size is %d, and POD_BYTES of tools.bench.large is 16,000", mean)
	}
}
