// The requests of a Kubernetes API server, on one connection of etcd's client.
package main

import (
	"context"
	"fmt"
	"log"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const idleWatches = 120 // an API server has one for each kind of resource

var (
	ctx   = context.Background()
	value = strings.Repeat("v", 1024)
)

// connect returns when the server has answered. A lost connection is made again at once, so that a restart is timed.
func connect(url string) *clientv3.Client {
	retries := grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, MaxDelay: 100 * time.Millisecond}, MinConnectTimeout: time.Minute}
	config := clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{grpc.WithConnectParams(retries)}}
	if strings.HasPrefix(url, "https://") {
		config.TLS = anyCertificate
	}
	etcd := must(clientv3.New(config))
	must(etcd.Get(ctx, "any"))
	return etcd
}

// The keys are outside of /registry/, where an API server would fail to decode them and list them again and again.
func key(number int) string {
	return fmt.Sprintf("/bench/pods/%s/%d", runID, number)
}

// watch returns when the server has created the watch.
func watch(etcd *clientv3.Client, prefix string, options ...clientv3.OpOption) clientv3.WatchChan {
	events := etcd.Watch(ctx, prefix, append(options, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())...)
	if !(<-events).Created {
		log.Fatal("a watch was not created")
	}
	return events
}

func guardedUpdate(url string, clients, _ int) request {
	etcd := connect(url)
	revisions := make([]int64, clients)
	inParallel(clients, 1, func(client, _ int) {
		revisions[client] = must(etcd.Put(ctx, key(client), value)).Header.Revision
	})
	return func(client, _ int) {
		name := key(client)
		unchanged := clientv3.Compare(clientv3.ModRevision(name), "=", revisions[client])
		response := must(etcd.Txn(ctx).If(unchanged).Then(clientv3.OpPut(name, value)).Else(clientv3.OpGet(name)).Commit())
		if !response.Succeeded {
			log.Fatal("the compare failed")
		}
		revisions[client] = response.Header.Revision
	}
}

func plainPut(url string, _, _ int) request {
	etcd := connect(url)
	return func(client, _ int) { must(etcd.Put(ctx, key(client), value)) }
}

func getBesideWatches(options ...clientv3.OpOption) func(url string, clients, _ int) request {
	return func(url string, clients, _ int) request {
		etcd := connect(url)
		inParallel(clients, 1, func(client, _ int) { must(etcd.Put(ctx, key(client), value)) })
		for number := range idleWatches {
			watch(etcd, fmt.Sprintf("/bench/kind%d/", number))
		}
		return func(client, _ int) {
			if len(must(etcd.Get(ctx, key(client), options...)).Kvs) != 1 {
				log.Fatal("a key is missing")
			}
		}
	}
}

func keepAlive(url string, clients, _ int) request {
	etcd := connect(url)
	calls := make([]func(), clients)
	inParallel(clients, 1, func(client, _ int) {
		renewal := &pb.LeaseKeepAliveRequest{ID: int64(must(etcd.Grant(ctx, 3600)).ID)}
		// `KeepAlive` of the client would wait for a third of the TTL.
		stream := must(clientv3.RetryLeaseClient(etcd).LeaseKeepAlive(ctx))
		calls[client] = func() {
			if must(stream, stream.Send(renewal)); must(stream.Recv()).TTL != 3600 {
				log.Fatal("a lease is missing")
			}
		}
	})
	return func(client, _ int) { calls[client]() }
}

// watchEvents has a watch for each client, all on one stream and one key. A request is the receipt of one event.
func watchEvents(url string, clients, requestsPerClient int) request {
	const writers = 10
	etcd, writer := connect(url), connect(url)
	small := value[:256]
	must(writer.Put(ctx, key(0), small))
	events := make([]clientv3.WatchChan, clients)
	received := make([][]*clientv3.Event, clients)
	for client := range clients {
		events[client] = watch(etcd, key(0))
	}
	go inParallel(writers, requestsPerClient/writers+1, func(_, _ int) { must(writer.Put(ctx, key(0), small)) })
	return func(client, number int) {
		if len(received[client]) == 0 {
			received[client] = (<-events[client]).Events
		}
		if event := received[client][0]; event.Kv.Version != int64(number+2) || event.PrevKv == nil {
			log.Fatal("an event is missing")
		}
		received[client] = received[client][1:]
	}
}
