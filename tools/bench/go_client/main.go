// Loads of the benchmarks that use etcd's own Go client, or a Kubernetes API server.
//
//	go_client [OPTIONS] LOAD URL...
//
// Requests go to the first URL. Each second, and at its end, the program prints a line of JSON with the time and the
// new samples by kind; durations are in ms. The first error ends it with status 1, except in `putPods`, `updatePods`
// and the loads of overload.go.
package main

import (
	"crypto/tls"
	"encoding/json"
	"flag"
	"log"
	"os"
	"runtime"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	clients      = flag.Int("clients", 64, "requests in flight")
	requests     = flag.Int("requests", 0, "requests of all clients, or small keys")
	pods         = flag.Int("pods", 0, "pods in the store")
	leases       = flag.Int("leases", 0, "leases to grant")
	history      = flag.Int("history", 0, "older versions of pods in the store")
	synthetic    = flag.Bool("synthetic", false, "values of 6 kB, half of each random, in place of pods")
	rate         = flag.Int("rate", 300, "updates per second")
	seconds      = flag.Float64("seconds", 0, "duration of the updates; 0: until the program is killed")
	retries      = flag.Int("retries", 0, "further attempts after a write of a flood has failed")
	listed       = flag.Int("listed", 0, "pods to list each second beside the updates")
	compactEvery = flag.Float64("compact-every", 0, "seconds between compactions beside the updates")
	defragment   = flag.Bool("defragment", false, "compact and defragment once beside the updates")
)

var loads = map[string]func(urls []string){
	"go guarded update": closedLoop(guardedUpdate),
	"go get":            closedLoop(getBesideWatches()),
	"go local get":      closedLoop(getBesideWatches(clientv3.WithSerializable())),
	"go put":            closedLoop(plainPut),
	"go keep-alive":     closedLoop(keepAlive),
	"go watch events":   closedLoop(watchEvents),
	"kubernetes create": closedLoop(kubernetesCreate),
	"kubernetes update": closedLoop(kubernetesUpdate),
	"put pods":          putPods,
	"put small keys":    putSmallKeys,
	"hash":              hashKeys,
	"churn":             churn,
	"list pods":         listPods,
	"catch up":          catchUp,
	"snapshot":          saveSnapshot,
	"begin snapshot":    beginSnapshot,
	"update pods":       updatePods,
	"flood puts":        flood("/etcdserverpb.KV/Put", smallPut, sendFrames),
	"flood pods":        flood("/etcdserverpb.KV/Put", podPut, sendFrames),
	"flood txns":        flood("/etcdserverpb.KV/Txn", costlyTxn, sendCalls),
	"modest":            modest,
}

// The servers are on this machine, with certificates that were made for one run.
var anyCertificate = &tls.Config{InsecureSkipVerify: true}

// Keys and objects of different runs do not collide.
var runID = strconv.FormatInt(time.Now().UnixNano(), 36)

var (
	samples         = map[string][]float64{}
	noting, writing sync.Mutex
)

func note(kind string, more ...float64) {
	noting.Lock()
	defer noting.Unlock()
	samples[kind] = append(samples[kind], more...)
}

// count is for events that are too many to be noted one by one. The sum of the samples is their number.
func count(kind string) {
	noting.Lock()
	defer noting.Unlock()
	if samples[kind] == nil {
		samples[kind] = []float64{0}
	}
	samples[kind][0]++
}

func noteSince(kind string, began time.Time) {
	note(kind, float64(time.Since(began).Microseconds())/1000)
}

func printSamples() {
	writing.Lock()
	defer writing.Unlock()
	noting.Lock()
	line := map[string]any{"time": float64(time.Now().UnixMilli()) / 1000, "samples": samples}
	samples = map[string][]float64{}
	noting.Unlock()
	must(0, json.NewEncoder(os.Stdout).Encode(line))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

type request func(client, number int)

// inParallel runs the requests of each client one after the other.
func inParallel(clients, requestsPerClient int, call request) {
	var running sync.WaitGroup
	for client := range clients {
		running.Go(func() {
			for number := range requestsPerClient {
				call(client, number)
			}
		})
	}
	running.Wait()
}

// closedLoop notes the duration of all requests, without that of their preparation.
func closedLoop(prepare func(url string, clients, requestsPerClient int) request) func(urls []string) {
	return func(urls []string) {
		each := *requests / *clients
		call := prepare(urls[0], *clients, each)
		defer noteSince("all", time.Now())
		inParallel(*clients, each, call)
	}
}

func main() {
	flag.Parse()
	if flag.NArg() < 2 || loads[flag.Arg(0)] == nil {
		log.Fatal("usage: go_client [OPTIONS] LOAD URL...")
	}
	// The collector takes its cores from the servers. It is rarer when it finds this much to be in use.
	defer runtime.KeepAlive(make([]byte, 256<<20))
	go func() {
		for range time.Tick(time.Second) {
			printSamples()
		}
	}()
	loads[flag.Arg(0)](flag.Args()[1:])
	printSamples()
}
