package distribkv_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"distribkv.example/distribkv"
)

// connect uses the address in the variable ENDPOINT, such as localhost:10001.
func connect() (context.Context, *distribkv.Clerk) {
	config := distribkv.Config{Endpoints: []string{os.Getenv("ENDPOINT")}}
	return context.Background(), must(distribkv.New(config))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func ExampleClerk_Put_compareAndSwap() {
	ctx, clerk := connect()
	defer clerk.Close()

	must(clerk.Put(ctx, "owner", []byte("ann")))
	unchanged := distribkv.IfModRevision(must(clerk.Get(ctx, "owner")).ModRevision)
	first := must(clerk.Put(ctx, "owner", []byte("bob"), unchanged))
	second := must(clerk.Put(ctx, "owner", []byte("eve"), unchanged))
	fmt.Println(first.Succeeded, second.Succeeded, string(second.KV.Value))
	// Output: true false bob
}

func ExampleClerk_SetTTL() {
	ctx, clerk := connect()
	defer clerk.Close()

	must(clerk.Put(ctx, "session/7", []byte("ann"), distribkv.WithTTL(time.Minute)))
	isAlive := must(clerk.SetTTL(ctx, "session/7", time.Hour))
	fmt.Println(isAlive, must(clerk.GetTTL(ctx, "session/7")).TTL.Round(time.Hour))
	// Output: true 1h0m0s
}

func ExampleClerk_Increment() {
	ctx, clerk := connect()
	defer clerk.Close()

	fmt.Println(must(clerk.Increment(ctx, "stock", 10)), must(clerk.Increment(ctx, "stock", -3)))
	must(clerk.Append(ctx, "stock", []byte(" boxes")))
	_, err := clerk.Increment(ctx, "stock", 1)
	fmt.Println(errors.Is(err, distribkv.ErrNotAnInteger))
	// Output:
	// 10 7
	// true
}

func ExampleClerk_Txn() {
	ctx, clerk := connect()
	defer clerk.Close()

	pay := distribkv.Txn{
		If: []distribkv.Condition{distribkv.Absent("{order-7}state")},
		Then: []distribkv.Op{
			distribkv.OpPut("{order-7}state", []byte("paid")),
			distribkv.OpPut("{order-7}by", []byte("card")),
		},
		Else: []distribkv.Op{distribkv.OpGet("{order-7}by")},
	}
	first, second := must(clerk.Txn(ctx, pay)), must(clerk.Txn(ctx, pay))
	fmt.Println(first.Succeeded, second.Succeeded, string(second.Results[0].KV.Value))
	// Output: true false card
}

func ExampleClerk_ScanPrefix() {
	ctx, clerk := connect()
	defer clerk.Close()

	must(clerk.PutMany(ctx, []distribkv.KeyValue{
		{Key: "fruit/pear", Value: []byte("green")},
		{Key: "fruit/apple", Value: []byte("red")},
	}))
	for kv, err := range clerk.ScanPrefix(ctx, "fruit/") {
		if err != nil {
			panic(err)
		}
		fmt.Printf("%s is %s\n", kv.Key, kv.Value)
	}
	fmt.Println(must(clerk.DeletePrefix(ctx, "fruit/")), "deleted")
	// Output:
	// fruit/apple is red
	// fruit/pear is green
	// 2 deleted
}

func ExampleClerk_States() {
	ctx, clerk := connect()
	defer clerk.Close()

	for kv, err := range clerk.States(ctx, "config/limit") {
		if err != nil {
			panic(err)
		}
		if kv.Exists() {
			fmt.Printf("the limit is %s\n", kv.Value)
			break
		}
		fmt.Println("no limit")
		go clerk.Put(ctx, "config/limit", []byte("100"))
	}
	// Output:
	// no limit
	// the limit is 100
}
