// Makes the calls on its standard input through one Go Clerk. ../worker.py defines the lines.
// It is built in the module of the Clerk.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"distribkv.example/distribkv"
)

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
	}
	panic("unknown operation " + operation)
}

func outcomeOf(err error) string {
	switch {
	case errors.Is(err, distribkv.ErrOutcomeUnknown):
		return "outcome_unknown"
	case errors.Is(err, distribkv.ErrUnavailable):
		return "unavailable"
	case errors.Is(err, distribkv.ErrUnauthenticated):
		return "unauthenticated"
	}
	return "other"
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
