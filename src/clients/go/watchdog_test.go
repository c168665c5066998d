package distribkv

import (
	"testing"
	"testing/synctest"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

// The clock of this test is simulated.
func TestWatchdogWaitsOnlyForSlowLinks(t *testing.T) {
	const timeout, step = 2 * time.Second, 100 * time.Millisecond
	for name, c := range map[string]struct {
		bytes                  int
		isOvertaken            bool
		sends, receives, lasts time.Duration
	}{
		"silent node":                 {lasts: timeout},
		"silent node, 1 MiB":          {bytes: 1 << 20, lasts: 6 * time.Second},
		"silent node, busy proxy":     {isOvertaken: true, receives: time.Minute, lasts: timeout},
		"behind other transfers":      {receives: 9 * time.Second, lasts: 11 * time.Second},
		"endless trickle":             {receives: time.Hour, lasts: timeoutsMax * timeout},
		"silent node after an upload": {1 << 20, true, 3 * step, time.Minute, 6 * time.Second},
		"upload beside smaller calls": {250_000, true, 9 * time.Second, 9 * time.Second, 12 * time.Second},
		"upload without any reply":    {bytes: 900_000, sends: 8 * time.Second, lasts: 13 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := &socket{openedAt: time.Now()}
				w := newWatchdog(t.Context(), s, request{wire.KV_ShardBatch, make([]byte, c.bytes), timeout})
				for ; w.Err() == nil; synctest.Wait() {
					s.readAt.Store(int64(min(s.now(), c.receives)))
					if s.now() <= c.sends {
						w.sent()
					}
					if c.isOvertaken {
						s.answeredStart.Store(s.readAt.Load())
					}
					time.Sleep(step)
				}
				want(t, s.now().Round(time.Second), c.lasts)
			})
		})
	}
}

func TestUploadReportsProgressBeforeItsAnswer(t *testing.T) {
	f := newFake(t)
	f.inject(staySilent)
	d := dialer{config: &Config{AttemptTimeout: patience}, address: f.address}
	conn, failed := d.connect(t.Context(), f.address)
	want(t, failed, nil)
	defer conn.close()
	body := wire.Message{}.AddBytes(wire.ShardBatchRequest_Operations, make([]byte, uploadBytes))
	r := request{wire.KV_ShardBatch, body, time.Hour}
	w := newWatchdog(t.Context(), conn.socket, r)
	defer w.stop()
	go conn.transfer(w, r)
	eventually(t, func() bool { return w.sentAt.Load() > int64(w.start) })
}
