// Package kubernetes runs the conformance functions of Kubernetes' storage layer against the kvserver at
// -kvserver, or against the etcd at -etcd. Each case gets a new node. A case that fails against etcd as well
// is itself wrong.
package kubernetes

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"

	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	suite "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/featuregate"
	gates "k8s.io/component-base/featuregate/testing"
)

type testCase func(context.Context, *testing.T, *store)

var objectCases = map[string]testCase{
	"CreateWithTTL":                              plain(suite.RunTestCreateWithTTL),
	"CreateWithKeyExist":                         plain(suite.RunTestCreateWithKeyExist),
	"Get":                                        plain(suite.RunTestGet),
	"KeySchema":                                  plain(suite.RunTestKeySchema),
	"UnconditionalDelete":                        plain(suite.RunTestUnconditionalDelete),
	"ConditionalDelete":                          plain(suite.RunTestConditionalDelete),
	"DeleteWithSuggestion":                       plain(suite.RunTestDeleteWithSuggestion),
	"DeleteWithSuggestionAndConflict":            plain(suite.RunTestDeleteWithSuggestionAndConflict),
	"DeleteWithConflict":                         plain(suite.RunTestDeleteWithConflict),
	"DeleteWithSuggestionOfDeletedObject":        plain(suite.RunTestDeleteWithSuggestionOfDeletedObject),
	"ValidateDeletionWithSuggestion":             plain(suite.RunTestValidateDeletionWithSuggestion),
	"ValidateDeletionWithOnlySuggestionValid":    plain(suite.RunTestValidateDeletionWithOnlySuggestionValid),
	"PreconditionalDeleteWithSuggestion":         plain(suite.RunTestPreconditionalDeleteWithSuggestion),
	"PreconditionalDeleteWithOnlySuggestionPass": plain(suite.RunTestPreconditionalDeleteWithOnlySuggestionPass),
	"GuaranteedUpdateWithTTL":                    plain(suite.RunTestGuaranteedUpdateWithTTL),
	"GuaranteedUpdateWithConflict":               plain(suite.RunTestGuaranteedUpdateWithConflict),
	"GuaranteedUpdateWithSuggestionAndConflict":  plain(suite.RunTestGuaranteedUpdateWithSuggestionAndConflict),
	"GuaranteedUpdateChecksStoredData":           transforming(suite.RunTestGuaranteedUpdateChecksStoredData),
	"Create": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestCreate(ctx, t, s, s.checkStored)
	},
	"GuaranteedUpdate": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestGuaranteedUpdate(ctx, t, s, s.checkStored)
	},
	"GetListNonRecursive": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestGetListNonRecursive(ctx, t, s.advance, s)
	},
	"DeleteExpectedTransformError": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestDeleteExpectedTransformOrDecodeError(ctx, t, s, s.transformer.isFailing.Store)
	},
	"DeleteExpectedDecodeError": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestDeleteExpectedTransformOrDecodeError(ctx, t, s, s.codec.isFailing.Store)
	},
	"DeleteWithConflictAndMissingExpectedError": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError(ctx, t, s, s.codec.isFailing.Store)
	},
	"DeleteWithSuggestionAndMissingExpectedError": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError(ctx, t, s)
	},
}

var listCases = map[string]testCase{
	"ListPaging":               plain(suite.RunTestListPaging),
	"GetListRecursivePrefix":   plain(suite.RunTestGetListRecursivePrefix),
	"NamespaceScopedList":      plain(suite.RunTestNamespaceScopedList),
	"ListResourceVersionMatch": transforming(suite.RunTestListResourceVersionMatch),
	"TransformationFailure":    transforming(suite.RunTestTransformationFailure),
	"List": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestList(ctx, t, s, s.compact, false, s.lists)
		streams, isEnabled := s.reads.GetStreamReadsAndReset(), feature.DefaultFeatureGate.Enabled(features.EtcdRangeStream)
		if (streams > 0) != isEnabled {
			t.Errorf("got %d calls of RangeStream with %s=%t", streams, features.EtcdRangeStream, isEnabled)
		}
	},
	"ConsistentList": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestConsistentList(ctx, t, s, s.advance, false, true, false)
	},
	"ConsistentListFromCache": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestConsistentList(ctx, t, s.cached(ctx, t), s.advance, true, true, true)
	},
	"ListContinuation": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestListContinuation(ctx, t, s, s.checkDecoded)
	},
	"ListPaginationRareObject": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestListPaginationRareObject(ctx, t, s, s.checkDecoded)
	},
	"ListContinuationWithFilter": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestListContinuationWithFilter(ctx, t, s, s.checkDecoded)
	},
	"ListInconsistentContinuation": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestListInconsistentContinuation(ctx, t, s, s.compact)
	},
	"CompactRevision": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestCompactRevision(ctx, t, s, s.advance, s.compact)
	},
	"GetListWithErrorAggregation": func(ctx context.Context, t *testing.T, s *store) {
		s.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(s.Interface, pods)
		suite.RunTestGetListWithErrorAggregation(ctx, t, s, corruptObjectError(ctx))
	},
	"Stats": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestStats(ctx, t, s, s.codec, s.transformer, false)
	},
	"StatsWithSizes": func(ctx context.Context, t *testing.T, s *store) {
		check(t, s.EnableResourceSizeEstimation(s.keys))
		suite.RunTestStats(ctx, t, s, s.codec, s.transformer, true)
	},
}

var watchCases = map[string]testCase{
	"DeleteTriggerWatch":                 plain(suite.RunTestDeleteTriggerWatch),
	"WatchFromNonZero":                   plain(suite.RunTestWatchFromNonZero),
	"DelayedWatchDelivery":               plain(suite.RunTestDelayedWatchDelivery),
	"WatchContextCancel":                 plain(suite.RunTestWatchContextCancel),
	"WatcherTimeout":                     plain(suite.RunTestWatcherTimeout),
	"WatchDeleteEventObjectHaveLatestRV": plain(suite.RunTestWatchDeleteEventObjectHaveLatestRV),
	"WatchInitializationSignal":          plain(suite.RunTestWatchInitializationSignal),
	"WatchError":                         transforming(suite.RunTestWatchError),
	"WatchErrorIsBlockingFurtherEvents":  transforming(suite.RunWatchErrorIsBlockingFurtherEvents),
	"WatchFromZero": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestWatchFromZero(ctx, t, s, s.compact)
	},
	"WatchWithUnsafeDelete": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestWatchWithUnsafeDelete(ctx, t, s, corruptObjectError(ctx))
	},
	"WatchDispatchBookmarkEvents": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestWatchDispatchBookmarkEvents(ctx, t, s, false)
	},
	"ProgressNotify": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunOptionalTestProgressNotify(ctx, t, s, s.advance)
	},
	"WatchBookmarksFromCache": func(ctx context.Context, t *testing.T, s *store) {
		suite.RunTestOptionalWatchBookmarksWithCorrectResourceVersion(ctx, t, s.cached(ctx, t))
	},
}

// These watches can start with a list.
var watchListCases = map[string]testCase{
	"Watch":                                  plain(suite.RunTestWatch),
	"ClusterScopedWatch":                     plain(suite.RunTestClusterScopedWatch),
	"NamespaceScopedWatch":                   plain(suite.RunTestNamespaceScopedWatch),
	"SendInitialEventsBackwardCompatibility": plain(suite.RunSendInitialEventsBackwardCompatibility),
	"WatchSemantics":                         plain(suite.RunWatchSemantics),
	"WatchSemanticInitialEventsExtended":     plain(suite.RunWatchSemanticInitialEventsExtended),
	"WatchListMatchSingle":                   plain(suite.RunWatchListMatchSingle),
}

func TestObjects(t *testing.T)    { run(t, objectCases) }
func TestLists(t *testing.T)      { runWithAndWithoutRangeStream(t, listCases) }
func TestWatches(t *testing.T)    { run(t, watchCases) }
func TestWatchLists(t *testing.T) { runWithAndWithoutRangeStream(t, watchListCases) }

// The storage reads this gate when it is created.
func TestListsWithoutErrorAggregation(t *testing.T) {
	setGate(t, features.AllowUnsafeMalformedObjectDeletion, false)
	runWithAndWithoutRangeStream(t, map[string]testCase{
		"GetListWithoutErrorAggregation": func(ctx context.Context, t *testing.T, s *store) {
			suite.RunTestGetListWithoutErrorAggregation(ctx, t, s, corruptObjectError(ctx))
		},
	})
}

// run runs one case at a time, because the feature gates are global.
func run(t *testing.T, cases map[string]testCase) {
	for _, name := range slices.Sorted(maps.Keys(cases)) {
		t.Run(name, func(t *testing.T) {
			ctx, s := newStore(t)
			cases[name](ctx, t, s)
		})
	}
}

func runWithAndWithoutRangeStream(t *testing.T, cases map[string]testCase) {
	for _, isEnabled := range []bool{true, false} {
		t.Run(fmt.Sprintf("RangeStream=%t", isEnabled), func(t *testing.T) {
			setGate(t, features.EtcdRangeStream, isEnabled)
			run(t, cases)
		})
	}
}

func setGate(t *testing.T, gate featuregate.Feature, isEnabled bool) {
	gates.SetFeatureGateDuringTest(t, feature.DefaultFeatureGate, gate, isEnabled)
}

// plain adapts a conformance function that needs no hooks.
func plain(function func(context.Context, *testing.T, storage.Interface)) testCase {
	return func(ctx context.Context, t *testing.T, s *store) { function(ctx, t, s) }
}

// transforming adapts a conformance function that replaces the transformer.
func transforming(function func(context.Context, *testing.T, suite.InterfaceWithPrefixTransformer)) testCase {
	return func(ctx context.Context, t *testing.T, s *store) { function(ctx, t, s) }
}
