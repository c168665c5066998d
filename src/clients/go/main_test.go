package distribkv

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

const clusterLifeMax = 10 * time.Minute

// TestMain starts the cluster of the examples and of the tests that call clusterEndpoint.
func TestMain(m *testing.M) {
	if os.Getenv("KVSERVER") == "" {
		fmt.Println("skipping the examples and the cluster tests: set KVSERVER to the path of kvserver")
		// An example cannot skip itself.
		flag.Parse()
		flag.Set("test.skip", strings.TrimSuffix("^Example|"+flag.Lookup("test.skip").Value.String(), "|"))
		m.Run()
		return
	}
	directory, err := os.MkdirTemp("", "distribkv-go-")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(directory)
	endpoint, stop := startCluster(directory)
	defer stop()
	os.Setenv("ENDPOINT", endpoint)
	m.Run()
}

// clusterEndpoint returns an address of the shared cluster, or skips the test.
func clusterEndpoint(t *testing.T) string {
	if os.Getenv("KVSERVER") == "" {
		t.Skip("set KVSERVER to the path of kvserver")
	}
	return os.Getenv("ENDPOINT")
}

// startCluster runs `kvserver local` in a directory, and returns when all its nodes listen.
func startCluster(directory string, flags ...string) (endpoint string, stop func()) {
	port := freePorts()
	ctx, cancel := context.WithTimeout(context.Background(), clusterLifeMax)
	arguments := []string{"local", "--shards=3", "--log-level=error", fmt.Sprint("--base-port=", port)}
	server := exec.CommandContext(ctx, os.Getenv("KVSERVER"), append(arguments, flags...)...)
	server.Dir, server.Stderr, server.WaitDelay = directory, os.Stderr, patience
	server.Cancel = func() error { return server.Process.Signal(os.Interrupt) }
	if err := server.Start(); err != nil {
		log.Fatal(err)
	}
	for node, start := 0, time.Now(); node < 3 && time.Since(start) < patience; {
		if conn, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", port+node)); err == nil {
			conn.Close()
			node++
		}
		time.Sleep(10 * time.Millisecond)
	}
	return fmt.Sprint("localhost:", port), func() {
		cancel()
		server.Wait()
	}
}

// freePorts returns the first of three free ports below the ephemeral range.
func freePorts() int {
	isFree := func(port int) bool {
		listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
		return err == nil && listener.Close() == nil
	}
	for range 100 {
		if port := 12_000 + rand.N(7998); isFree(port) && isFree(port+1) && isFree(port+2) {
			return port
		}
	}
	panic("found no three free ports")
}
