// Uses etcd's Go client at the endpoints in the arguments. test_clients.py describes the dialogue.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const ttlSeconds = 30

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// increment adds 1 to the counter, and returns its value, or 0 if a node has failed during the transaction.
func increment(etcd *clientv3.Client) (count int) {
	_, err := concurrency.NewSTM(etcd, func(transaction concurrency.STM) error {
		count, _ = strconv.Atoi(transaction.Get("counter"))
		count++
		transaction.Put("counter", strconv.Itoa(count))
		return nil
	})
	if known, _ := err.(rpctypes.EtcdError); known.Code() == codes.Unavailable || status.Code(err) == codes.Unavailable {
		return 0
	}
	check(err)
	return count
}

func main() {
	ctx := context.Background()
	etcd := must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:]}))
	first := must(concurrency.NewSession(etcd, concurrency.WithTTL(ttlSeconds)))
	second := must(concurrency.NewSession(etcd, concurrency.WithTTL(ttlSeconds)))
	lock := concurrency.NewMutex(first, "lock")
	check(lock.Lock(ctx))
	election := concurrency.NewElection(first, "election")
	check(election.Campaign(ctx, "first"))
	successes := make(chan error, 2)
	go func() { successes <- concurrency.NewMutex(second, "lock").Lock(ctx) }()
	go func() { successes <- concurrency.NewElection(second, "election").Campaign(ctx, "second") }()
	watch := etcd.Watch(ctx, "counter", clientv3.WithRev(1))
	seen := 0

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		count := increment(etcd)
		for seen < count {
			response, isOpen := <-watch
			if !isOpen || response.Canceled {
				log.Fatalf("the watch has ended: %v", response.Err())
			}
			for _, event := range response.Events {
				if seen++; string(event.Kv.Value) != strconv.Itoa(seen) {
					log.Fatalf("the watch has sent %s instead of %d", event.Kv.Value, seen)
				}
			}
		}
		fmt.Println(count)
	}

	if len(successes) > 0 {
		log.Fatalf("the second session has stopped waiting too early: %v", <-successes)
	}
	check(lock.Unlock(ctx))
	check(election.Resign(ctx))
	check(<-successes)
	check(<-successes)
}
