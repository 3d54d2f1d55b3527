// What an API server does with pods, and the bulk work that goes on beside it.
package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"io"
	"log"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	pagePods       = 500
	smallKeysInTxn = 100
	updatesMax     = 4000 // in flight; more are noted as "dropped", so that a stopped server does not fill our memory
	putAttempts    = 30   // a timeout near the end must not waste a load of many minutes
	updateTimeout  = 30 * time.Second
)

func randomBytes(length int) []byte {
	random := make([]byte, length)
	for at := 0; at+8 <= length; at += 8 {
		binary.BigEndian.PutUint64(random[at:], rand.Uint64())
	}
	return random
}

func podValue(number int) []byte {
	if *synthetic {
		return append(randomBytes(3000), bytes.Repeat([]byte("v"), 3000)...)
	}
	return encodedPod(number, rand.Int())
}

// forEach shares the numbers below `count` among the clients.
func forEach(count int, call func(number int)) {
	var next atomic.Int64
	inParallel(*clients, 1, func(_, _ int) {
		for number := int(next.Add(1)); number <= count; number = int(next.Add(1)) {
			call(number - 1)
		}
	})
}

// putPods writes each pod, and then random ones until they have their history. Each put has a revision of its own.
func putPods(urls []string) {
	etcd := pb.NewKVClient(connect(urls[0]).ActiveConnection()) // copies a value less often than `Put` of the client
	put := func(number int) {
		key, value := podKey(number), podValue(number)
		for attempts := 1; ; attempts++ {
			_, err := etcd.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value})
			if err == nil || attempts == putAttempts {
				must(0, err)
				break
			}
			log.Printf("put: %v", err)
			note("failed", 1)
			time.Sleep(time.Second)
		}
		note("bytes", float64(len(key)+len(value)))
	}
	forEach(*pods, put)
	forEach(*history, func(int) { put(rand.IntN(*pods)) })
}

func putSmallKeys(urls []string) {
	putInTxns(connect(urls[0]), "/small/")
}

func putInTxns(etcd *clientv3.Client, prefix string) {
	forEach(*requests/smallKeysInTxn, func(txn int) {
		puts := make([]clientv3.Op, smallKeysInTxn)
		for at := range puts {
			puts[at] = clientv3.OpPut(fmt.Sprintf("%s%012d", prefix, txn*smallKeysInTxn+at), string(randomBytes(104)))
		}
		must(etcd.Txn(ctx).Then(puts...).Commit())
	})
}

func hashKeys(urls []string) {
	maintenance := pb.NewMaintenanceClient(connect(urls[0]).ActiveConnection())
	defer noteSince("all", time.Now())
	must(maintenance.HashKV(ctx, &pb.HashKVRequest{}))
}

// churn loads small keys and deletes them. Then it puts keys with a lease each, right before the deleted ones.
func churn(urls []string) {
	etcd, prefix, began := connect(urls[0]), "/churn/"+runID, time.Now()
	putInTxns(etcd, prefix+"/small/")
	noteSince("load", began)
	began = time.Now()
	must(etcd.Delete(ctx, prefix, clientv3.WithPrefix()))
	noteSince("delete", began)
	defer noteSince("leases", time.Now())
	forEach(*leases, func(number int) {
		must(etcd.Put(ctx, fmt.Sprintf("%s/leased/%012d", prefix, number), "v", clientv3.WithLease(must(etcd.Grant(ctx, 3600)).ID)))
	})
}

// pager reads the pods page by page, and starts again after the last one.
type pager struct {
	etcd *clientv3.Client
	from string
}

func (p *pager) next(limit int, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	options = append(options, clientv3.WithRange(clientv3.GetPrefixRangeEnd(podPrefix)), clientv3.WithLimit(int64(limit)))
	page, err := p.etcd.Get(ctx, max(p.from, podPrefix), options...)
	if p.from = ""; err == nil && page.More {
		p.from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
	return page, err
}

func allPages(etcd *clientv3.Client, limit int, see func(*clientv3.GetResponse), options ...clientv3.OpOption) {
	pages, count := pager{etcd: etcd}, 0
	for more := true; more; {
		page := must(pages.next(limit, options...))
		see(page)
		count, more = count+len(page.Kvs), page.More
	}
	if count != *pods {
		log.Fatalf("a list has %d of %d pods", count, *pods)
	}
}

func listPods(urls []string) {
	etcd := connect(urls[0])
	for kind, options := range map[string][]clientv3.OpOption{"pods": nil, "keys": {clientv3.WithKeysOnly()}} {
		began := time.Now()
		allPages(etcd, pagePods, func(*clientv3.GetResponse) {}, options...)
		noteSince(kind, began)
	}
}

// catchUp watches from the first revision until it has seen the creation of all pods.
func catchUp(urls []string) {
	etcd := connect(urls[0])
	defer noteSince("all", time.Now())
	events := etcd.Watch(ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithRev(1))
	for seen := 0; seen < *pods; {
		response := <-events
		seen += len(must(response.Events, response.Err()))
	}
}

func saveSnapshot(urls []string) {
	etcd := connect(urls[0])
	defer noteSince("all", time.Now())
	must(io.Copy(io.Discard, must(etcd.SnapshotWithVersion(ctx)).Snapshot))
}

// beginSnapshot ends at the first byte.
func beginSnapshot(urls []string) {
	etcd := connect(urls[0])
	defer noteSince("all", time.Now())
	must(io.ReadFull(must(etcd.SnapshotWithVersion(ctx)).Snapshot, make([]byte, 1)))
}

// cache is what an API server knows about each pod. It has no pointers, because the collector would visit a million.
type cache struct {
	sync.Mutex
	seed      maphash.Seed
	revisions map[uint64]int64
	sentNs    map[uint64]int64
	newest    int64
}

func (c *cache) learn(key string, revision int64) {
	c.Lock()
	defer c.Unlock()
	c.revisions[maphash.String(c.seed, key)], c.newest = revision, max(c.newest, revision)
}

// send returns the revision that an update of `key` expects, and keeps the time for the delay of its event.
func (c *cache) send(key string) int64 {
	c.Lock()
	defer c.Unlock()
	hash := maphash.String(c.seed, key)
	c.sentNs[hash] = time.Now().UnixNano()
	return c.revisions[hash]
}

func (c *cache) sent(key []byte) time.Time {
	c.Lock()
	defer c.Unlock()
	return time.Unix(0, c.sentNs[maphash.Bytes(c.seed, key)])
}

// attempt notes the duration of a call as `kind`, or after an error as "failed" and its kind.
func attempt(kind string, call func() error) {
	began := time.Now()
	if err := call(); err != nil {
		log.Printf("%s: %v", kind, err)
		note("failed", 1)
		kind = "failed " + kind
	}
	noteSince(kind, began)
}

// update is the txn of an API server, which tries again with the revision that a failed compare returns.
func update(etcd *clientv3.Client, known *cache, key, value string) error {
	limited, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	for {
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", known.send(key))
		response, err := etcd.Txn(limited).If(unchanged).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		if response.Succeeded {
			known.learn(key, response.Header.Revision)
			return nil
		}
		known.learn(key, response.Responses[0].GetResponseRange().Kvs[0].ModRevision)
	}
}

// follow notes the time from each update to its event at one member, and returns the newest revision seen there.
func follow(url string, known *cache) *atomic.Int64 {
	var seen atomic.Int64
	seen.Store(known.newest)
	events := watch(connect(url), podPrefix, clientv3.WithRev(known.newest+1))
	go func() {
		for response := range events {
			for _, event := range must(response.Events, response.Err()) {
				if seen.Swap(event.Kv.ModRevision) >= event.Kv.ModRevision || event.PrevKv == nil {
					log.Fatalf("the event of revision %d is repeated, or lacks its previous value", event.Kv.ModRevision)
				}
				noteSince("event", known.sent(event.Kv.Key))
			}
		}
	}()
	return &seen
}

func every(seconds float64, kind string, call func() error) {
	for range time.Tick(time.Duration(seconds * float64(time.Second))) {
		attempt(kind, call)
	}
}

// compact removes all but `history` revisions, and returns when the server has done so.
func compact(etcd *clientv3.Client) error {
	response, err := etcd.Get(ctx, "any")
	if err == nil {
		_, err = etcd.Compact(ctx, response.Header.Revision-int64(*history), clientv3.WithCompactPhysical())
	}
	return err
}

// maintain compacts, and then defragments one member after the other.
func maintain(urls []string) {
	time.Sleep(time.Second)
	attempt("compaction", func() error { return compact(connect(urls[0])) })
	for _, url := range urls {
		maintenance := pb.NewMaintenanceClient(connect(url).ActiveConnection())
		attempt("defragmentation", func() error { _, err := maintenance.Defragment(ctx, &pb.DefragmentRequest{}); return err })
	}
}

// updatePods updates random pods at a fixed rate, whether or not earlier updates have been answered, so that a pause
// of the server delays as many of them as it would in a cluster. Each member has a watch of all pods.
func updatePods(urls []string) {
	etcd, lists := connect(urls[0]), pager{etcd: connect(urls[0])}
	known := &cache{seed: maphash.MakeSeed(), revisions: map[uint64]int64{}, sentNs: map[uint64]int64{}}
	allPages(etcd, 10_000, func(page *clientv3.GetResponse) {
		for _, pair := range page.Kvs {
			known.learn(string(pair.Key), pair.ModRevision)
		}
	}, clientv3.WithKeysOnly())
	var watches []*atomic.Int64
	for _, url := range urls {
		watches = append(watches, follow(url, known))
	}
	_, _ = podKey(0), podValue(0) // the first ones take long
	if *listed > 0 {
		go every(1, "list", func() error { _, err := lists.next(*listed); return err })
	}
	if *compactEvery > 0 {
		go every(*compactEvery, "compaction", func() error { return compact(etcd) })
	}
	var maintaining atomic.Bool
	if maintaining.Store(*defragment); *defragment {
		go func() { maintain(urls); maintaining.Store(false) }()
	}

	inFlight := make(chan struct{}, updatesMax)
	began := time.Now()
	for due := began; *seconds == 0 || due.Sub(began).Seconds() < *seconds || maintaining.Load(); due = due.Add(time.Second / time.Duration(*rate)) {
		time.Sleep(time.Until(due))
		select {
		case inFlight <- struct{}{}:
			go func() {
				number := rand.IntN(*pods)
				key, value := podKey(number), string(podValue(number))
				attempt("update", func() error { return update(etcd, known, key, value) })
				<-inFlight
			}()
		default:
			note("dropped", 1)
		}
	}
	for range updatesMax {
		inFlight <- struct{}{}
	}
	for _, seen := range watches {
		for seen.Load() < known.newest {
			time.Sleep(time.Millisecond)
		}
	}
}
