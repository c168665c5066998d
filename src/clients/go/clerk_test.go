package distribkv

import (
	"context"
	"log/slog"
	"strings"
	"testing"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestPingChecksTheLoginEachTime(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{User: "app", Password: "secret"})
	f.locked(func() { f.password, f.token = "secret", "1" })
	wantError(t, clerk.Ping(t.Context()), nil)
	wantError(t, newClerk(t, Config{}, f.address).Ping(t.Context()), ErrUnauthenticated)
	f.wipe(1)
	wantError(t, clerk.Ping(t.Context()), nil)
	f.locked(func() { f.password, f.token = "changed", "2" })
	wantError(t, clerk.Ping(t.Context()), ErrUnauthenticated)
	clerk.Close()
	wantError(t, clerk.Ping(t.Context()), ErrClosed)
}

func TestLogHasEventsAndNoSecrets(t *testing.T) {
	var log strings.Builder
	logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	f, clerk := newFakeWithClerk(t, Config{User: "app", Password: "secret", Logger: logger})
	f.locked(func() { f.password, f.token = "secret", "secret token" })
	f.inject(func(context.Context, execution) (wire.Message, error) {
		return nil, status.Error(codes.Internal, "secret key")
	}, refuse(codes.Unavailable, wire.Reason_NotLeader))
	wantError(t, add(t.Context(), clerk, "secret key", "secret value"), nil)
	f.wipe(1)
	wantError(t, add(t.Context(), clerk, "secret key", "secret value"), nil)
	clerk.Close()
	attempt := " endpoint=" + f.address + " method=" + wire.KV_ShardBatch
	for part, count := range map[string]int{
		`WARN msg="node lost"` + attempt + " code=Internal":                           1,
		"INFO msg=retrying" + attempt + " code=Unavailable reason=NOT_LEADER shard=0": 1,
		`WARN msg="adopted a new cluster" endpoint=` + f.address:                      1,
		"secret": 0,
	} {
		if strings.Count(log.String(), part) != count {
			t.Errorf("want %d of %q in the log:\n%s", count, part, &log)
		}
	}
}
