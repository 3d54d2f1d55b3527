// The two clients of tools/bench/overload.py: one that floods a cluster with writes, and a modest one beside it.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	deadline      = 3 * time.Second
	retryPause    = 100 * time.Millisecond // at most; it doubles with each attempt
	floodBodies   = 2000
	floodOpenMax  = 50_000 // bounds our memory; what is due beyond it is not offered
	putsInTxn     = 100
	modestEvery   = 50 * time.Millisecond
	modestLeaseS  = 5
	normalLatency = 200 * time.Millisecond
	recoveryMax   = 2 * time.Minute
)

func smallPut(number int) *pb.PutRequest {
	return &pb.PutRequest{Key: fmt.Appendf(nil, "/small/%012d", number), Value: randomBytes(104)}
}

func podPut(number int) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(podKey(number)), Value: podValue(number)}
}

func costlyTxn(number int) *pb.TxnRequest {
	txn := &pb.TxnRequest{}
	for at := range putsInTxn {
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: smallPut(number*putsInTxn + at)}})
	}
	return txn
}

// preEncoded is a codec that sends bytes and ignores the response, because the generator takes its CPU from the servers.
type preEncoded struct{}

func (preEncoded) Marshal(body any) ([]byte, error) { return body.([]byte), nil }
func (preEncoded) Unmarshal([]byte, any) error      { return nil }
func (preEncoded) Name() string                     { return "" }

func unixSeconds(at time.Time) float64 { return float64(at.UnixMicro()) / 1e6 }

func cpuSeconds() float64 {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9
}

// flood writes through one connection to each URL for `seconds`: on a schedule, or in a closed loop if `rate` is 0.
func flood[T proto.Message](method string, build func(number int) T) func(urls []string) {
	return func(urls []string) {
		var bodies [floodBodies][]byte
		for number := range bodies {
			bodies[number] = must(proto.Marshal(build(number)))
		}
		var connections []*grpc.ClientConn
		for _, url := range urls {
			connection := must(grpc.NewClient(strings.TrimPrefix(url, "http://"), grpc.WithTransportCredentials(insecure.NewCredentials())))
			must(pb.NewKVClient(connection).Range(ctx, &pb.RangeRequest{Key: []byte("any")}))
			connections = append(connections, connection)
		}
		began, cpu := time.Now(), cpuSeconds()
		end := began.Add(time.Duration(*seconds * float64(time.Second)))
		call := func() {
			write(connections[rand.IntN(len(urls))], method, bodies[rand.IntN(floodBodies)], end)
		}
		var running sync.WaitGroup
		if *rate == 0 {
			inParallel(*clients, 1, func(_, _ int) {
				for time.Now().Before(end) {
					call()
				}
			})
		} else {
			onSchedule(began, end, &running, call)
		}
		note("began", unixSeconds(began))
		note("cores", (cpuSeconds()-cpu)/time.Since(began).Seconds())
		running.Wait()
	}
}

// onSchedule begins `rate` calls a second. It reuses its goroutines, because each new one has to grow its stack.
func onSchedule(began, end time.Time, running *sync.WaitGroup, call func()) {
	idle, workers := make(chan struct{}), 0
	defer close(idle)
	for number := 0; time.Now().Before(end); number++ {
		time.Sleep(time.Until(began.Add((time.Duration(number) * time.Second / time.Duration(*rate)).Truncate(time.Millisecond))))
		select {
		case idle <- struct{}{}:
		default:
			if workers++; workers <= floodOpenMax {
				running.Go(func() {
					for more := true; more; _, more = <-idle {
						call()
					}
				})
			}
		}
	}
}

var firstError sync.Once

// write notes the outcome of each attempt. The latency of a success counts from the first one. None begins after `end`.
func write(connection *grpc.ClientConn, method string, body []byte, end time.Time) {
	began := time.Now()
	for attempt := 0; time.Now().Before(end); attempt++ {
		note("attempt", float64(attempt))
		limited, cancel := context.WithTimeout(ctx, deadline)
		err := connection.Invoke(limited, method, body, nil, grpc.ForceCodec(preEncoded{}))
		cancel()
		switch text := status.Convert(err).Message(); {
		case err == nil:
			noteSince("ok", began)
			note("ok before end", float64(time.Until(end).Milliseconds()))
			return
		case strings.Contains(text, "too many requests"):
			note("refused", 1)
		case status.Code(err) == codes.DeadlineExceeded || strings.Contains(text, "deadline exceeded") || strings.Contains(text, "timed out"):
			note("timed out", 1)
		default:
			firstError.Do(func() { log.Print(err) })
			note("other error", 1)
		}
		if attempt == *retries {
			return
		}
		time.Sleep(rand.N(retryPause << attempt))
	}
}

// modest puts, gets and watches one key, and keeps a lease. Its samples are pairs of a start time and a duration.
// It ends when its input has ended, and no call has failed or taken more than `normalLatency` for a second.
func modest(urls []string) {
	etcd := connect(urls[0])
	first := must(etcd.Put(ctx, key(0), "")).Header
	lease := must(etcd.Grant(ctx, modestLeaseS)).ID
	must(etcd.KeepAlive(ctx, lease))
	var troubledAt, stoppedAt, watchedVersion atomic.Int64
	troubled := func() { troubledAt.Store(time.Now().UnixMicro()) }
	since := func(at *atomic.Int64) time.Duration { return time.Since(time.UnixMicro(at.Load())) }
	ended := func(kind string, began time.Time) {
		if note(kind, unixSeconds(began), time.Since(began).Seconds()*1000); time.Since(began) > normalLatency {
			troubled()
		}
	}
	events := watch(etcd, key(0))
	go func() {
		for response := range events {
			for _, event := range response.Events {
				ended("event", time.UnixMicro(must(strconv.ParseInt(string(event.Kv.Value), 10, 64))))
				watchedVersion.Store(event.Kv.Version)
			}
		}
	}()
	go func() {
		must(io.ReadAll(os.Stdin))
		stoppedAt.Store(time.Now().UnixMicro())
	}()
	note("ready", 1)
	printSamples()
	// The client's own methods would hide failures by retries.
	kv := pb.NewKVClient(etcd.ActiveConnection())
	var running sync.WaitGroup
	begin := func(call func(context.Context) (any, error)) {
		running.Go(func() {
			defer ended("call", time.Now())
			defer time.AfterFunc(normalLatency, troubled).Stop()
			limited, cancel := context.WithTimeout(ctx, deadline)
			defer cancel()
			if _, err := call(limited); err != nil {
				note("failed", 1)
				troubled()
			}
		})
	}
	for stoppedAt.Load() == 0 || since(&troubledAt) < time.Second && since(&stoppedAt) < recoveryMax {
		put := &pb.PutRequest{Key: []byte(key(0)), Value: fmt.Append(nil, time.Now().UnixMicro())}
		begin(func(limited context.Context) (any, error) { return kv.Put(limited, put) })
		begin(func(limited context.Context) (any, error) { return kv.Range(limited, &pb.RangeRequest{Key: put.Key}) })
		time.Sleep(modestEvery)
	}
	running.Wait()
	if since(&stoppedAt) >= recoveryMax {
		return
	}
	last := must(etcd.Get(ctx, key(0)))
	version := last.Kvs[0].Version
	for began := time.Now(); watchedVersion.Load() < version && time.Since(began) < deadline; {
		time.Sleep(modestEvery)
	}
	note("normal", unixSeconds(time.UnixMicro(troubledAt.Load())))
	note("missed events", float64(version-watchedVersion.Load()))
	note("writes of others", float64(last.Header.Revision-first.Revision-(version-1)))
	note("new terms", float64(last.Header.RaftTerm-first.RaftTerm))
	note("lease ttl", float64(must(etcd.TimeToLive(ctx, lease)).TTL))
}
