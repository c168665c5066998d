package kubernetes

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

const (
	startMax    = 30 * time.Second
	logBytesMax = 4 << 10
)

var (
	kvserver = flag.String("kvserver", "", "path of the kvserver binary")
	etcd     = flag.String("etcd", "", "path of an etcd binary, to run the control instead")
	// dataParent holds the data directories. The temporary directory may lack O_DIRECT.
	dataParent string
)

func TestMain(m *testing.M) {
	flag.Parse()
	if err := prepare(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	m.Run()
}

func prepare() (err error) {
	if (*kvserver == "") == (*etcd == "") {
		return errors.New("set either -kvserver PATH or -etcd PATH")
	}
	if *inKeyspace && *kvserver == "" {
		return errors.New("-keyspace needs -kvserver")
	}
	if dataParent, err = targetDir(); err != nil {
		return err
	}
	return os.MkdirAll(dataParent, 0o755)
}

// targetDir returns Cargo's target directory for the repository that contains the working directory.
func targetDir() (string, error) {
	if dir := os.Getenv("CARGO_TARGET_DIR"); dir != "" {
		return filepath.Abs(dir)
	}
	dir, err := os.Getwd()
	for ; err == nil && dir != "/"; dir = filepath.Dir(dir) {
		if _, missing := os.Stat(filepath.Join(dir, "Cargo.lock")); missing == nil {
			return filepath.Join(dir, "target"), nil
		}
	}
	return "", errors.New("no target directory: run the tests in the repository, or set CARGO_TARGET_DIR")
}

// startServer starts a node with an empty store, and returns its address. The node ends with the test.
func startServer(t *testing.T) string {
	dir, err := os.MkdirTemp(dataParent, "kubernetes-")
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	log, err := os.Create(filepath.Join(dir, "log"))
	check(t, err)
	defer log.Close()

	address, peerAddress := freeAddresses(t)
	server := serverCommand(filepath.Join(dir, "data"), address, peerAddress)
	server.Stdout, server.Stderr = log, log
	// A panic of the test binary skips the cleanup functions.
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(t, server.Start())
	running, exited := context.WithCancelCause(context.Background())
	go func() {
		server.Wait()
		exited(fmt.Errorf("the server has ended: %v", server.ProcessState))
	}()
	t.Cleanup(func() {
		if running.Err() != nil {
			t.Error(context.Cause(running))
		}
		server.Process.Kill()
		select {
		case <-running.Done():
		case <-time.After(startMax):
			t.Errorf("process %d still runs %v after SIGKILL", server.Process.Pid, startMax)
		}
		if t.Failed() {
			text, _ := os.ReadFile(log.Name())
			t.Logf("end of the server's log:\n%s", text[max(0, len(text)-logBytesMax):])
		}
	})

	starting, cancel := context.WithTimeout(running, startMax)
	defer cancel()
	eventually(starting, t, "status 200 from /readyz", func() bool { return isReady(starting, address) })
	if *inKeyspace {
		return besideBusyKeyspace(t, address)
	}
	return address
}

func serverCommand(dir, address, peerAddress string) *exec.Cmd {
	common := []string{"--data-dir", dir, "--watch-progress-notify-interval", "1s"}
	if *kvserver != "" {
		return exec.Command(*kvserver, append(common,
			"--peers", address, "--id", "1", "--cores", "2", "--no-pin", "--profile", "dev")...)
	}
	url, peerURL := "http://"+address, "http://"+peerAddress
	// The short election timeout only speeds up the start.
	return exec.Command(*etcd, append(common,
		"--listen-client-urls", url, "--advertise-client-urls", url,
		"--listen-peer-urls", peerURL, "--initial-advertise-peer-urls", peerURL,
		"--initial-cluster", "default="+peerURL, "--heartbeat-interval", "20", "--election-timeout", "200",
		"--unsafe-no-fsync", "--log-level", "warn")...)
}

// freeAddresses returns two different addresses on the loopback interface.
func freeAddresses(t *testing.T) (string, string) {
	var addresses [2]string
	for index := range addresses {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		check(t, err)
		defer listener.Close()
		addresses[index] = listener.Addr().String()
	}
	return addresses[0], addresses[1]
}

func isReady(ctx context.Context, address string) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/readyz", nil)
	if err != nil {
		return false
	}
	request.Close = true
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// eventually polls until the condition holds, and fails the test if the context ends first.
func eventually(ctx context.Context, t *testing.T, what string, condition func() bool) {
	t.Helper()
	for !condition() {
		select {
		case <-ctx.Done():
			t.Fatalf("waiting for %s: %v", what, context.Cause(ctx))
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
