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
	timedOut      = "timed out"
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

// sender begins a call without waiting, and later passes on the text of its error, which is empty after a success.
type sender func(body []byte, done func(failure string))

// sendCalls connects with grpc-go, which needs about as much CPU time for a call as a whole member for a small put.
func sendCalls(address, method string) sender {
	connection := must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials())))
	must(pb.NewKVClient(connection).Range(ctx, &pb.RangeRequest{Key: []byte("any")}))
	return func(body []byte, done func(string)) {
		go func() {
			limited, cancel := context.WithTimeout(ctx, deadline)
			defer cancel()
			answer := status.Convert(connection.Invoke(limited, method, body, nil, grpc.ForceCodec(preEncoded{})))
			if answer.Code() == codes.DeadlineExceeded {
				done(timedOut)
			} else {
				done(answer.Message())
			}
		}()
	}
}

// flood writes through one connection to each URL for `seconds`: on a schedule, or in a closed loop if `rate` is 0.
func flood[T proto.Message](method string, build func(number int) T, dial func(address, method string) sender) func(urls []string) {
	return func(urls []string) {
		var f flooder
		for number := range f.bodies {
			f.bodies[number] = must(proto.Marshal(build(number)))
		}
		for _, url := range urls {
			f.senders = append(f.senders, dial(strings.TrimPrefix(url, "http://"), method))
		}
		began, cpu := time.Now(), cpuSeconds()
		f.end = began.Add(time.Duration(*seconds * float64(time.Second)))
		for client := 0; *rate == 0 && client < *clients; client++ {
			f.offer(began)
		}
		for now, number := began, 0; now.Before(f.end); now = time.Now() {
			for ; number < int(now.Sub(began).Seconds()*float64(*rate)); number++ {
				f.offer(now)
			}
			time.Sleep(time.Millisecond)
		}
		note("began", unixSeconds(began))
		note("cores", (cpuSeconds()-cpu)/time.Since(began).Seconds())
		for f.open.Load() > 0 {
			time.Sleep(time.Millisecond)
		}
	}
}

type flooder struct {
	bodies     [floodBodies][]byte
	senders    []sender
	end        time.Time
	open       atomic.Int64
	firstError sync.Once
}

func (f *flooder) offer(now time.Time) {
	if f.open.Load() < floodOpenMax {
		f.open.Add(1)
		count("offered")
		f.write(now, 0)
	}
}

// write notes the outcome of each attempt. The latency of a success counts from the first one. None begins after the end.
func (f *flooder) write(began time.Time, attempt int) {
	count("sent")
	f.senders[rand.IntN(len(f.senders))](f.bodies[rand.IntN(floodBodies)], func(failure string) {
		left := time.Until(f.end)
		switch {
		case failure == "":
			noteSince("ok", began)
			note("ok before end", float64(left.Milliseconds()))
		case strings.Contains(failure, "too many requests"):
			count("refused")
		case strings.Contains(failure, "deadline exceeded") || strings.Contains(failure, timedOut):
			count("timed out")
		default:
			f.firstError.Do(func() { log.Print(failure) })
			count("other error")
		}
		if pause := rand.N(retryPause << attempt); failure != "" && attempt < *retries && pause < left {
			time.AfterFunc(pause, func() { f.write(began, attempt+1) })
			return
		}
		if *rate == 0 && left > 0 {
			f.offer(time.Now())
		}
		f.open.Add(-1)
	})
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
	var firstError sync.Once
	begin := func(call func(context.Context) (any, error)) {
		running.Go(func() {
			defer ended("call", time.Now())
			defer time.AfterFunc(normalLatency, troubled).Stop()
			limited, cancel := context.WithTimeout(ctx, deadline)
			defer cancel()
			if _, err := call(limited); err != nil {
				firstError.Do(func() { log.Print("modest client: ", err) })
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
