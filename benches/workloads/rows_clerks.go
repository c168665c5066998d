// The Clerks against unary calls and against another checkout, and increments against compare-and-swap.

package main

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"distribkv.example/distribkv"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

const (
	swapName     = "compare-and-swap"
	stubName     = "stub"
	checkoutName = "other checkout"
	callers      = 1024
	counterKey   = "/counter"

	// The numbers of the fields in the native messages.
	getKeyField   = 1
	putKeyField   = 2
	putValueField = 3
)

var clerkScenarios = []scenario{
	batchScenario(scenario{control: unaryName, load: loadNative},
		putsAndGets("go-%s", "%ss of Go's Clerk, 1,024 goroutines", runGo),
		putsAndGets("asyncio-%s", "%ss of Python's AsyncClerk, 1,024 tasks", runAsyncio)),
	batchScenario(scenario{control: unaryName, load: loadNative, isSecure: true},
		putsAndGets("go-%s-secure", "%ss of Go's Clerk, TLS and a login", runGo),
		putsAndGets("asyncio-%s-secure", "%ss of Python's AsyncClerk, TLS and a login", runAsyncio)),
	batchScenario(scenario{control: swapName}, []row{
		{name: "increment", title: "increments of one key by 64 goroutines", cost: costRate,
			moreCosts: []cost{costCPU, costClient}, run: runIncrements},
	}),
	batchScenario(scenario{control: stubName, load: loadNative}, loneGet("blocking-lone", "")),
	batchScenario(scenario{control: stubName, load: loadNative, isSecure: true},
		loneGet("blocking-lone-secure", ", TLS and a login")),
}

func loneGet(name, remark string) []row {
	run := func(t *trial) (sample, error) {
		if t.server.name == stubName {
			return t.runPythonAs("--blocking --in-flight 1", "get")
		}
		return t.runPythonAs("--blocking --in-flight 1 --clerk", "get")
	}
	title := "a lone get of Python's Clerk" + remark
	return []row{{name: name, title: title, cost: costClient, moreCosts: []cost{costMedian}, run: run}}
}

// checkoutScenarios has a scenario for each Clerk, so that the two runs of a pair are close in time.
func checkoutScenarios(security string, isSecure bool) []scenario {
	s := scenario{control: checkoutName, load: loadNative, isSecure: isSecure}
	rows := func(name, title string, run func(*trial, string) (sample, error)) []row {
		return putsAndGets("checkout-"+security+"-"+name, title, run)
	}
	blocking := func(shape string) func(*trial, string) (sample, error) {
		return func(t *trial, verb string) (sample, error) {
			return t.runPythonAs("--blocking --clerk "+shape, verb)
		}
	}
	return []scenario{
		batchScenario(s,
			rows("threads-%s", "%ss of Python's Clerk, 64 threads", blocking("--in-flight 64")),
			rows("%s-many", "its %s_many of 1,000", blocking("--in-flight 1 --batch-size 1000"))),
		batchScenario(s, rows("asyncio-%s", "%ss of Python's AsyncClerk, 1,024 tasks", runAsyncio)),
		batchScenario(s, rows("go-%s", "%ss of Go's Clerk, 1,024 goroutines", runGoProgram)),
		batchScenario(s, rows("rust-%s", "%ss of Rust's Clerk, 1,024 in flight", againstPipeline("clerk"))),
	}
}

// sourcePath returns a path in the checkout from which this program was built.
func sourcePath(path string) string {
	_, file, _, _ := runtime.Caller(0)
	return filepath.Join(file, "../../..", path)
}

// checkout returns a path in the checkout of the trial's side. The baseline has --other-checkout, if given.
func (t *trial) checkout(path string) string {
	if t.server.name == checkoutName || t.server.name == baselineName && t.opts.otherCheckout != "" {
		return filepath.Join(t.opts.otherCheckout, path)
	}
	return sourcePath(path)
}

func runGoProgram(t *trial, verb string) (sample, error) {
	return t.runClerkLoad(fmt.Sprint("--callers ", callers), verb)
}

// runClerkLoad builds clerk_load in the module of the side's Clerk, or in this module for another store.
func (t *trial) runClerkLoad(shape, verb string) (sample, error) {
	program, _ := filepath.Abs(filepath.Join(t.dir, t.server.name+".bin")) // Without it, the start fails.
	build := exec.Command("go", "-C", t.checkout("src/clients/go"), "build", "-o", program,
		sourcePath("benches/workloads/clerk_load/main.go"))
	if t.server.name == etcdName || t.server.name == valkeyName {
		build = exec.Command("go", "-C", sourcePath("benches/workloads/clerk_load"), "build", "-o", program)
		shape += " --target " + t.server.name
	}
	// All pairs use the first build, even if the checkout changes.
	if _, err := os.Stat(program); err != nil {
		if _, err := t.run(build); err != nil {
			return sample{}, err
		}
	}
	l, err := t.startProgram(exec.Command(program), shape, verb)
	if err != nil {
		return sample{}, err
	}
	return t.finishClerkLoad(l)
}

// finishClerkLoad takes the sample before clerk_load closes its sessions.
func (t *trial) finishClerkLoad(l load) (sample, error) {
	sleep(t.ctx, t.span(batchSpans)) // Polling would take CPU time from the measurement.
	hasReported := func() bool { return strings.Contains(l.log(), "\n  reported; ") }
	if err := t.await(l.process, time.Millisecond, hasReported); err != nil {
		return sample{}, err
	}
	output, readErr := os.ReadFile(l.logPath + ".out")
	s, err := t.sampleOf(l, output)
	l.signal(syscall.SIGTERM)
	_, exitErr := t.wait(l.process)
	return s, cmp.Or(readErr, err, exitErr)
}

// newClerk returns a Clerk that the caller closes.
func (t *trial) newClerk() (*distribkv.Clerk, error) {
	return distribkv.New(distribkv.Config{
		Endpoints: t.cluster.addresses(), TLS: t.cluster.tls, User: t.user, Password: t.user,
	})
}

func runGo(t *trial, verb string) (sample, error) {
	if t.server.name == unaryName {
		return runUnary(t, verb)
	}
	clerk, err := t.newClerk()
	if err != nil {
		return sample{}, err
	}
	defer clerk.Close()
	// As for the control, the login is not measured.
	if _, err := clerk.Get(t.ctx, loadgenPrefix); err != nil {
		return sample{}, err
	}
	return t.runCallers(callers, func(key string) error {
		if verb == "put" {
			_, err := clerk.Put(t.ctx, key, randomValue())
			return err
		}
		kv, err := clerk.Get(t.ctx, key)
		return cmp.Or(err, expect("the length of a value", len(kv.Value), smallBytes))
	})
}

// runUnary makes the calls of a generated stub, to the nodes in turn. Unlike a stub, it encodes directly and
// decodes nothing, which favours this control.
func runUnary(t *trial, verb string) (sample, error) {
	ctx, security := t.ctx, insecure.NewCredentials()
	if t.user != "" {
		login, err := t.client().Authenticate(ctx, t.user, t.user)
		if err != nil {
			return sample{}, err
		}
		ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
		security = credentials.NewTLS(t.cluster.tls)
	}
	var conns []*grpc.ClientConn
	for _, address := range t.cluster.addresses() {
		conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(security),
			grpc.WithNoProxy(), grpc.WithDefaultCallOptions(grpc.ForceCodecV2(lengthCodec{})))
		if err != nil {
			return sample{}, err
		}
		defer conn.Close()
		conns = append(conns, conn)
	}
	return t.runCallers(callers, func(key string) error {
		conn := conns[t.turn.Add(1)%uint64(len(conns))]
		var answerBytes int
		if verb == "put" {
			request := appendField(appendField(nil, putKeyField, []byte(key)), putValueField, randomValue())
			return conn.Invoke(ctx, "/distribkv.v1.KV/Put", request, &answerBytes)
		}
		request := appendField(nil, getKeyField, []byte(key))
		err := conn.Invoke(ctx, "/distribkv.v1.KV/Get", request, &answerBytes)
		return cmp.Or(err, expect("the presence of a value", answerBytes > smallBytes, true))
	})
}

// runAsyncio has the control of the rows python-*, whose 256 tasks saturate the interpreter.
func runAsyncio(t *trial, verb string) (sample, error) {
	return t.runPythonAs(fmt.Sprint("--clerk --in-flight ", callers), verb)
}

// runIncrements uses Go's Clerk on both sides. A call is one successful increment, with all its attempts.
func runIncrements(t *trial) (sample, error) {
	clerk, err := t.newClerk()
	if err != nil {
		return sample{}, err
	}
	defer clerk.Close()
	if _, err := clerk.Put(t.ctx, counterKey, []byte("0")); err != nil {
		return sample{}, err
	}
	s, err := t.runCallers(64, func(string) error {
		if t.server.name == swapName {
			return t.incrementBySwap(clerk)
		}
		_, err := clerk.Increment(t.ctx, counterKey, 1)
		return err
	})
	return s, cmp.Or(err, t.checkCounter(s.Calls))
}

// incrementBySwap reads only once, because a failed comparison returns the current value.
func (t *trial) incrementBySwap(clerk *distribkv.Clerk) error {
	kv, err := clerk.Get(t.ctx, counterKey)
	if err != nil {
		return err
	}
	for {
		sum, _ := strconv.Atoi(string(kv.Value)) // Another value fails the final check.
		next := []byte(strconv.Itoa(sum + 1))
		put, err := clerk.Put(t.ctx, counterKey, next, distribkv.IfModRevision(kv.ModRevision))
		if err != nil || put.Succeeded {
			return err
		}
		kv = put.KV
	}
}

func (t *trial) checkCounter(increments int) error {
	clerk, err := t.newClerk()
	if err != nil {
		return err
	}
	defer clerk.Close()
	kv, err := clerk.Get(t.ctx, counterKey)
	return cmp.Or(err, expect("the counter", string(kv.Value), strconv.Itoa(increments)))
}
