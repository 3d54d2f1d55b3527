// Loads of `python -m tools.bench` that use etcd's own Go client, or a Kubernetes API server.
//
//	go_client URL LOAD CLIENTS REQUESTS
//
// It prints the result as JSON. The first error ends it with status 1.
package main

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"
)

// A load prepares the server, and returns the function that makes one request.
type load func(url string, clients, requestsPerClient int) request

// A request returns the latency to report.
type request func(client, number int) time.Duration

var loads = map[string]load{
	"go put":            put,
	"go guarded update": guardedUpdate,
	"go get":            getBesideWatches,
	"go keep-alive":     keepAlive,
	"go watch delay":    watchDelay,
	"go watch events":   watchEvents,
	"kubernetes create": kubernetesCreate,
	"kubernetes get":    kubernetesGet,
	"kubernetes update": kubernetesUpdate,
	"kubernetes delete": kubernetesDelete,
}

// The servers are on this machine, with certificates that were made for one run.
var anyCertificate = &tls.Config{InsecureSkipVerify: true}

// Keys and objects of different runs do not collide.
var runID = strconv.FormatInt(time.Now().UnixNano(), 36)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func timed(call func(client, number int)) request {
	return func(client, number int) time.Duration {
		began := time.Now()
		call(client, number)
		return time.Since(began)
	}
}

// inParallel runs the requests of each client one after the other.
func inParallel(clients, requestsPerClient int, call func(client, number int)) {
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

func main() {
	if len(os.Args) != 5 || loads[os.Args[2]] == nil {
		log.Fatal("usage: go_client URL LOAD CLIENTS REQUESTS")
	}
	time.AfterFunc(5*time.Minute, func() { log.Fatal("a response or an event is missing") })
	clients := must(strconv.Atoi(os.Args[3]))
	each := must(strconv.Atoi(os.Args[4])) / clients
	call := loads[os.Args[2]](os.Args[1], clients, each)
	latencies := make([]time.Duration, clients*each)
	began := time.Now()
	inParallel(clients, each, func(client, number int) { latencies[client*each+number] = call(client, number) })
	took := time.Since(began)
	slices.Sort(latencies)
	fmt.Println(string(must(json.Marshal(map[string]any{
		"per_s":    float64(len(latencies)) / took.Seconds(),
		"p50_ms":   latencies[len(latencies)/2].Seconds() * 1000,
		"p99_ms":   latencies[len(latencies)*99/100].Seconds() * 1000,
		"answered": len(latencies),
		"failed":   0,
	}))))
}
