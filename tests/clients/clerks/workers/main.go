// Makes the calls on its standard input through one Go Clerk. ../worker.py defines the lines.
// It is built in the module of the Clerk.
package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log"
	"log/slog"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"distribkv.example/distribkv"
)

const manyKeys = 1100

// locks has each acquired lock by its key and token.
var locks sync.Map

// iterators has the function that returns the next state, by the name of its iterator.
var iterators sync.Map

func main() {
	clerk := connect()
	defer clerk.Close()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		go answer(clerk, strings.Split(lines.Text(), " "))
	}
}

func connect() *distribkv.Clerk {
	config := distribkv.Config{
		Endpoints:  strings.Split(os.Getenv("CLERK_ENDPOINTS"), ","),
		SessionTTL: must(time.ParseDuration(os.Getenv("CLERK_SESSION_TTL") + "s")),
		User:       os.Getenv("CLERK_USER"),
		Password:   os.Getenv("CLERK_PASSWORD"),
		Logger:     slog.Default(),
	}
	if ca := os.Getenv("CLERK_CA"); ca != "" {
		config.TLS = must(distribkv.LoadTLS(ca, os.Getenv("CLERK_CERT"), os.Getenv("CLERK_KEY")))
	}
	return must(distribkv.New(config))
}

func answer(clerk *distribkv.Clerk, words []string) {
	id, timeout, operation, key, value := words[0], words[1], words[2], words[3], words[4]
	ctx, cancel := context.WithTimeout(context.Background(), must(time.ParseDuration(timeout+"s")))
	defer cancel()
	if result, err := call(ctx, clerk, operation, key, []byte(value)); err != nil {
		fmt.Printf("%s %s %q\n", id, outcomeOf(err), err)
	} else {
		fmt.Println(id, "ok", result)
	}
}

func call(ctx context.Context, clerk *distribkv.Clerk, operation, key string, value []byte) (any, error) {
	switch operation {
	case "append":
		result, err := clerk.Append(ctx, key, value)
		return result.Version, err
	case "increment":
		return clerk.Increment(ctx, key, 1)
	case "put":
		result, err := clerk.Put(ctx, key, value)
		return result.Version, err
	case "put_with_ttl":
		result, err := clerk.Put(ctx, key, value, distribkv.WithTTL(time.Second))
		return result.Version, err
	case "get":
		kv, err := clerk.Get(ctx, key)
		return string(kv.Value), err
	case "delete":
		result, err := clerk.Delete(ctx, key, distribkv.WithPrevious())
		return string(result.KV.Value), err
	case "txn":
		return versionOf(clerk.Txn(ctx, distribkv.Txn{
			If:   []distribkv.Condition{distribkv.Exists(key)},
			Then: []distribkv.Op{distribkv.OpAppend(key, value)},
			Else: []distribkv.Op{distribkv.OpPut(key, value)},
		}))
	case "cancelled_append":
		withoutDeadline, cancel := context.WithCancel(context.Background())
		context.AfterFunc(ctx, cancel)
		return call(withoutDeadline, clerk, "append", key, value)
	case "ping":
		return "", clerk.Ping(ctx)
	case "put_many", "get_many":
		return callMany(ctx, clerk, operation, key, must(strconv.Atoi(string(value))))
	case "wait":
		revision, text, _ := strings.Cut(string(value), ":")
		known := distribkv.KeyValue{Key: key, Value: []byte(text)}
		known.ModRevision = must(strconv.ParseUint(revision, 10, 64))
		known.Version = min(known.ModRevision, 1)
		return stateOf(clerk.WaitForChange(context.Background(), key, known))
	case "next_state":
		return stateOf(nextState(clerk, key, string(value)))
	case "lock":
		lock, err := clerk.Lock(ctx, key, must(time.ParseDuration(string(value)+"s")))
		if err != nil {
			return nil, err
		}
		locks.Store(fmt.Sprint(key, lock.Token()), lock)
		return lock.Token(), nil
	}
	return asHolder(ctx, clerk, operation, key, value)
}

func nextState(clerk *distribkv.Clerk, key, name string) (distribkv.KeyValue, error) {
	next, found := iterators.Load(name)
	if !found {
		next, _ = iter.Pull2(clerk.States(context.Background(), key))
		iterators.Store(name, next)
	}
	state, err, ok := next.(func() (distribkv.KeyValue, error, bool))()
	if !ok {
		return state, errors.New("the iterator has ended")
	}
	return state, err
}

func stateOf(kv distribkv.KeyValue, err error) (any, error) {
	return fmt.Sprintf("%d:%s", kv.ModRevision, kv.Value), err
}

func callMany(ctx context.Context, clerk *distribkv.Clerk, operation, prefix string, size int) (any, error) {
	var keys, numbers []string
	var pairs []distribkv.KeyValue
	for n := range manyKeys {
		keys = append(keys, fmt.Sprint(prefix, n))
		pairs = append(pairs, distribkv.KeyValue{Key: keys[n], Value: fmt.Appendf(nil, "%0*d", size, n)})
	}
	if operation == "put_many" {
		results, err := clerk.PutMany(ctx, pairs)
		for _, result := range results {
			numbers = append(numbers, fmt.Sprint(result.Version))
		}
		return strings.Join(numbers, ","), err
	}
	results, err := clerk.GetMany(ctx, keys)
	if err != nil {
		return nil, err
	}
	for _, result := range results {
		numbers = append(numbers, fmt.Sprint(must(strconv.Atoi(string(result.KV.Value)))))
	}
	return strings.Join(numbers, ","), nil
}

func asHolder(ctx context.Context, clerk *distribkv.Clerk, operation, key string, mark []byte) (any, error) {
	token, _, _ := strings.Cut(string(mark), "/")
	found, _ := locks.Load(key + token)
	lock := found.(*distribkv.Lock)
	write := distribkv.Txn{Then: []distribkv.Op{distribkv.OpAppend(key+"/log", mark)}}
	switch operation {
	case "locked_append":
		return versionOf(lock.Txn(ctx, write))
	case "guarded_append":
		write.If = []distribkv.Condition{lock.Guard()}
		return versionOf(clerk.Txn(ctx, write))
	case "wait_lost":
		<-lock.Context().Done()
		return "", nil
	case "unlock":
		return "", lock.Release(ctx)
	}
	panic("unknown operation " + operation)
}

// versionOf returns the version after a Txn. Only a failed guard leaves it without a write.
func versionOf(txn distribkv.Result, err error) (any, error) {
	if len(txn.Results) == 0 {
		return nil, cmp.Or(err, distribkv.ErrLockLost)
	}
	return txn.Results[0].Version, err
}

func outcomeOf(err error) string {
	switch {
	case errors.Is(err, distribkv.ErrOutcomeUnknown):
		return "outcome_unknown"
	case errors.Is(err, distribkv.ErrUnavailable):
		return "unavailable"
	case errors.Is(err, distribkv.ErrUnauthenticated):
		return "unauthenticated"
	case errors.Is(err, distribkv.ErrLockLost):
		return "lock_lost"
	}
	return "other"
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
