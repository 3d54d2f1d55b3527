// A gRPC client without a goroutine for each call: on the servers' machine, grpc-go cannot offer even twice their capacity of small requests.
// It has what matters under overload: a new timeout in each head, calls that wait in order for a stream, heads that overtake
// waiting bodies, and a reset at the deadline.
package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"math"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const frameBytes = 16 << 10

type call struct {
	body   []byte
	done   func(string) // nil once it has ended
	due    time.Time
	stream uint32
}

type framesClient struct {
	sync.Mutex
	out, block           bytes.Buffer
	framer               *http2.Framer
	encoder              *hpack.Encoder
	fields               []hpack.HeaderField
	byDue, heads, bodies []*call
	open                 map[uint32]*call
	next                 uint32
	streamsMax, window   int
	message              []byte
}

func sendFrames(address, method string) sender {
	c := &framesClient{open: map[uint32]*call{}, fields: []hpack.HeaderField{
		{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "http"}, {Name: ":path", Value: method}, {Name: ":authority", Value: address},
		{Name: "content-type", Value: "application/grpc"}, {Name: "user-agent", Value: "actd-bench"}, {Name: "te", Value: "trailers"},
	}}
	go func() {
		for {
			c.serve(must(net.Dial("tcp", address)))
		}
	}()
	go c.expire()
	return func(body []byte, done func(string)) {
		c.Lock()
		defer c.Unlock()
		begun := &call{body: body, done: done, due: time.Now().Add(deadline)}
		c.byDue, c.heads = append(c.byDue, begun), append(c.heads, begun)
	}
}

// end releases the lock for the callback, which can begin a call.
func (c *framesClient) end(ended *call, failure string) {
	if ended != nil && ended.done != nil {
		done := ended.done
		ended.done = nil
		delete(c.open, ended.stream)
		c.Unlock()
		defer c.Lock()
		done(failure)
	}
}

func (c *framesClient) expire() {
	for now := range time.Tick(5 * time.Millisecond) {
		c.Lock()
		for ; len(c.byDue) > 0 && (c.byDue[0].done == nil || now.After(c.byDue[0].due)); c.byDue = c.byDue[1:] {
			if late := c.byDue[0]; late.done != nil && late.stream != 0 {
				must(0, c.framer.WriteRSTStream(late.stream, http2.ErrCodeCancel))
			}
			c.end(c.byDue[0], timedOut)
		}
		c.Unlock()
	}
}

// takeOutput appends the frames that the server's limits allow.
func (c *framesClient) takeOutput(to []byte) []byte {
	c.Lock()
	defer c.Unlock()
	for c.writeBodies(); len(c.heads) > 0 && len(c.open) < c.streamsMax; c.heads = c.heads[1:] {
		if first := c.heads[0]; first.done != nil {
			first.stream, c.open[c.next], c.next = c.next, first, c.next+2
			c.block.Reset()
			for _, field := range c.fields {
				must(0, c.encoder.WriteField(field))
			}
			timeout := strconv.FormatInt(deadline.Microseconds()-rand.Int64N(200), 10) + "u"
			must(0, c.encoder.WriteField(hpack.HeaderField{Name: "grpc-timeout", Value: timeout}))
			must(0, c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: first.stream, BlockFragment: c.block.Bytes(), EndHeaders: true}))
			c.bodies = append(c.bodies, first)
			c.writeBodies()
		}
	}
	defer c.out.Reset()
	return append(to, c.out.Bytes()...)
}

func (c *framesClient) writeBodies() {
	for ; len(c.bodies) > 0 && 5+len(c.bodies[0].body) <= c.window; c.bodies = c.bodies[1:] {
		if first := c.bodies[0]; first.done != nil {
			c.message = append(binary.BigEndian.AppendUint32(append(c.message[:0], 0), uint32(len(first.body))), first.body...)
			c.window -= len(c.message)
			for rest := c.message; len(rest) > 0; rest = rest[min(len(rest), frameBytes):] {
				must(0, c.framer.WriteData(first.stream, len(rest) <= frameBytes, rest[:min(len(rest), frameBytes)]))
			}
		}
	}
}

// serve uses one connection until it is lost.
func (c *framesClient) serve(socket net.Conn) {
	var writer sync.WaitGroup
	defer writer.Wait()
	defer socket.Close()
	c.Lock()
	defer c.Unlock()
	c.out.Reset()
	c.out.WriteString(http2.ClientPreface)
	c.framer, c.encoder = http2.NewFramer(&c.out, bufio.NewReaderSize(socket, 1<<18)), hpack.NewEncoder(&c.block)
	c.next, c.window = 1, math.MaxUint16
	must(0, c.framer.WriteSettings())
	must(0, c.framer.WriteWindowUpdate(0, math.MaxInt32-math.MaxUint16))
	writer.Go(func() {
		var output []byte
		for err := error(nil); err == nil; time.Sleep(time.Millisecond) {
			output = c.takeOutput(output[:0])
			_, err = socket.Write(output)
		}
	})
	failure := ""
	decoder := hpack.NewDecoder(4096, func(field hpack.HeaderField) {
		if field.Name == "grpc-message" {
			failure = field.Value
		}
	})
	for {
		c.Unlock()
		frame, err := c.framer.ReadFrame()
		c.Lock()
		if err != nil {
			break
		}
		if head, isHead := frame.(*http2.HeadersFrame); isHead {
			failure = "no status"
			if must(decoder.Write(head.HeaderBlockFragment())); head.StreamEnded() {
				c.end(c.open[head.StreamID], failure)
			}
		} else {
			c.control(frame)
		}
	}
	c.streamsMax = 0
	for _, lost := range c.open {
		c.end(lost, "the connection is lost")
	}
}

func (c *framesClient) control(frame http2.Frame) {
	switch frame := frame.(type) {
	case *http2.RSTStreamFrame:
		if frame.ErrCode == http2.ErrCodeCancel { // etcd's answer at the deadline
			c.end(c.open[frame.StreamID], timedOut)
		} else {
			c.end(c.open[frame.StreamID], frame.ErrCode.String())
		}
	case *http2.WindowUpdateFrame:
		if frame.StreamID == 0 {
			c.window += int(frame.Increment)
		}
	case *http2.PingFrame:
		must(0, c.framer.WritePing(true, frame.Data))
	case *http2.SettingsFrame:
		if streams, has := frame.Value(http2.SettingMaxConcurrentStreams); has {
			c.streamsMax = int(streams)
		} else if c.streamsMax == 0 {
			c.streamsMax = math.MaxInt32
		}
		if !frame.IsAck() {
			must(0, c.framer.WriteSettingsAck())
		}
	}
}
