package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	etcdclient "go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"k8s.io/apimachinery/pkg/api/apitesting"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/etcd3"
	etcdfeature "k8s.io/apiserver/pkg/storage/feature"
	suite "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/utils/clock"
)

const (
	caseMax = 2 * time.Minute
	// The conformance functions assume these two prefixes.
	valuePrefix = "test!"
	keyPrefix   = "/pods/"
)

var (
	pods       = schema.GroupResource{Resource: "pods"}
	errDamaged = errors.New("bits flipped")
)

func newPod() runtime.Object     { return &example.Pod{} }
func newPodList() runtime.Object { return &example.PodList{} }

// A store is Kubernetes' etcd3 storage on a new server, with the hooks that the conformance functions need.
type store struct {
	storage.Interface
	client      *etcdclient.Client
	reads       *suite.KVRecorder
	lists       *suite.KubernetesRecorder
	codec       *faultyCodec
	prefixer    *suite.PrefixTransformer
	transformer *replaceableTransformer
	// compactions is the version of the key in which Kubernetes records the compacted revision.
	compactions int64
}

// newStore also returns the context of the test, which ends after caseMax.
func newStore(t *testing.T) (context.Context, *store) {
	// Some conformance functions wait without a context.
	watchdog := time.AfterFunc(caseMax+2*startMax, func() {
		debug.SetTraceback("all")
		panic(fmt.Sprintf("%s still runs after its deadline of %v", t.Name(), caseMax))
	})
	t.Cleanup(func() { watchdog.Stop() })
	ctx, cancel := context.WithTimeout(t.Context(), caseMax)
	t.Cleanup(cancel)

	client, err := etcdclient.New(clientv3.Config{Endpoints: []string{startServer(t)}, Logger: zap.NewNop()})
	check(t, err)
	t.Cleanup(func() { client.Close() })
	s := &store{client: client, codec: newCodec(t), prefixer: newPrefixer(), transformer: &replaceableTransformer{}}
	s.transformer.replace(s.prefixer)
	s.lists = suite.NewKubernetesRecorder(client.Kubernetes)
	s.reads = suite.NewKVRecorder(client.KV, s.lists)
	client.KV, client.Kubernetes = s.reads, s.lists

	// Kubernetes remembers the features of the server globally, and falls back silently.
	etcdfeature.DefaultFeatureSupportChecker = etcdfeature.NewDefaultFeatureSupportChecker()
	t.Cleanup(func() {
		if !etcdfeature.DefaultFeatureSupportChecker.Supports(storage.RangeStream) {
			t.Error("the server has answered RangeStream with UNIMPLEMENTED")
		}
	})

	compactor := etcd3.NewCompactor(client.Client, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	// By default a key may outlive its TTL by a minute, which is longer than the tests wait.
	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1
	versioner := storage.APIObjectVersioner{}
	backend, err := etcd3.New(client, compactor, s.codec, newPod, newPodList, "", keyPrefix, pods,
		s.transformer, leases, etcd3.NewDefaultDecoder(s.codec, versioner), versioner)
	check(t, err)
	t.Cleanup(backend.Close)
	s.Interface = backend
	return ctx, s
}

// cached returns the API server's watch cache in front of the store.
func (s *store) cached(ctx context.Context, t *testing.T) storage.Interface {
	// Without progress requests, the cache passes consistent lists on to the store.
	eventually(ctx, t, "a server version that supports progress requests", func() bool {
		return etcdfeature.DefaultFeatureSupportChecker.Supports(storage.RequestWatchProgress)
	})
	cache, err := cacher.NewCacherFromConfig(cacher.Config{
		Storage:             s.Interface,
		Versioner:           s.Versioner(),
		GroupResource:       pods,
		EventsHistoryWindow: cacher.DefaultEventFreshDuration,
		ResourcePrefix:      keyPrefix,
		KeyFunc:             func(pod runtime.Object) (string, error) { return storage.NamespaceKeyFunc(keyPrefix, pod) },
		GetAttrsFunc:        storage.DefaultNamespaceScopedAttr,
		NewFunc:             newPod,
		NewListFunc:         newPodList,
		Codec:               s.codec,
		Clock:               clock.RealClock{},
	})
	check(t, err)
	t.Cleanup(cache.Stop)
	check(t, cache.Wait(ctx))
	delegator := cacher.NewCacheDelegator(cache, s.Interface)
	t.Cleanup(delegator.Stop)
	return delegator
}

// UpdatePrefixTransformer implements suite.InterfaceWithPrefixTransformer.
func (s *store) UpdatePrefixTransformer(modify suite.PrefixTransformerModifier) func() {
	return s.transformer.replace(modify(newPrefixer()))
}

// UpdateTransformer implements suite.InterfaceWithTransformerOverride.
func (s *store) UpdateTransformer(modify suite.TransformerModifier) func() {
	return s.transformer.replace(modify(*s.transformer.current.Load()))
}

// checkStored reads a key past the storage layer. The stored pod must not contain its revision.
func (s *store) checkStored(ctx context.Context, t *testing.T, key string) {
	response, err := s.client.KV.Get(ctx, key)
	check(t, err)
	if len(response.Kvs) != 1 {
		t.Fatalf("got %d values for %s, want 1", len(response.Kvs), key)
	}
	data, _, err := newPrefixer().TransformFromStorage(ctx, response.Kvs[0].Value, value.DefaultContext(key))
	check(t, err)
	pod, err := runtime.Decode(s.codec, data)
	check(t, err)
	if version := pod.(*example.Pod).ResourceVersion; version != "" {
		t.Errorf("the value of %s contains the resource version %s", key, version)
	}
}

// checkDecoded compares the number of values that the storage layer has read since the last check.
func (s *store) checkDecoded(t *testing.T, _, want uint64) {
	if got := s.prefixer.GetReadsAndReset(); got != want {
		t.Errorf("the list has read %d values, want %d", got, want)
	}
}

// advance takes a revision without changing a pod.
func (s *store) advance(ctx context.Context, t *testing.T) int64 {
	response, err := s.client.KV.Put(ctx, "/other", "")
	check(t, err)
	return response.Header.Revision
}

// compact compacts like the API server, and waits until the store has learned of it through its watch.
func (s *store) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	revision, err := strconv.ParseInt(resourceVersion, 10, 64)
	check(t, err)
	s.compactions, _, _, err = etcd3.Compact(ctx, s.client.Client, s.compactions, revision)
	check(t, err)
	eventually(ctx, t, "the compaction event", func() bool { return s.CompactRevision() == revision })
}

func (s *store) keys(ctx context.Context) (keys []string, err error) {
	response, err := s.client.KV.Get(ctx, keyPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	for _, pair := range response.Kvs {
		keys = append(keys, string(pair.Key))
	}
	return keys, nil
}

// A faultyCodec fails to decode on demand.
type faultyCodec struct {
	runtime.Codec
	isFailing atomic.Bool
}

func newCodec(t *testing.T) *faultyCodec {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	check(t, errors.Join(example.AddToScheme(scheme), examplev1.AddToScheme(scheme)))
	return &faultyCodec{Codec: apitesting.TestCodec(serializer.NewCodecFactory(scheme), examplev1.SchemeGroupVersion)}
}

func (c *faultyCodec) Decode(
	data []byte, kind *schema.GroupVersionKind, into runtime.Object,
) (runtime.Object, *schema.GroupVersionKind, error) {
	if c.isFailing.Load() {
		return nil, nil, errDamaged
	}
	return c.Codec.Decode(data, kind, into)
}

func newPrefixer() *suite.PrefixTransformer {
	return suite.NewPrefixTransformer([]byte(valuePrefix), false)
}

// A replaceableTransformer lets a test change the transformer, which is private to the etcd3 storage.
type replaceableTransformer struct {
	current   atomic.Pointer[value.Transformer]
	isFailing atomic.Bool
}

func (r *replaceableTransformer) replace(next value.Transformer) (undo func()) {
	previous := r.current.Swap(&next)
	return func() { r.current.Store(previous) }
}

func (r *replaceableTransformer) TransformFromStorage(
	ctx context.Context, data []byte, key value.Context,
) ([]byte, bool, error) {
	if r.isFailing.Load() {
		return nil, false, errDamaged
	}
	return (*r.current.Load()).TransformFromStorage(ctx, data, key)
}

func (r *replaceableTransformer) TransformToStorage(ctx context.Context, data []byte, key value.Context) ([]byte, error) {
	return (*r.current.Load()).TransformToStorage(ctx, data, key)
}

// corruptObjectError returns an error of the private type by which the etcd3 storage detects corrupt objects.
func corruptObjectError(ctx context.Context) error {
	failing := &replaceableTransformer{}
	failing.isFailing.Store(true)
	_, _, err := etcd3.WithCorruptObjErrorHandlingTransformer(failing).TransformFromStorage(ctx, nil, nil)
	return err
}
