package distribkv

import (
	"cmp"
	"fmt"

	"distribkv.example/distribkv/internal/wire"
)

var reasonNames = map[uint64]string{
	wire.Reason_NotLeader:      "NOT_LEADER",
	wire.Reason_NoLeader:       "NO_LEADER",
	wire.Reason_SessionExpired: "SESSION_EXPIRED",
	wire.Reason_OutcomeUnknown: "OUTCOME_UNKNOWN",
	wire.Reason_Overloaded:     "OVERLOADED",
	wire.Reason_DiskFull:       "DISK_FULL",
	wire.Reason_Damaged:        "DAMAGED",
	wire.Reason_ShuttingDown:   "SHUTTING_DOWN",
}

// attributes describes a failure for the log. It omits the text, in which a server may quote a key.
func (f *failure) attributes() (pairs []any) {
	if f.address != "" {
		pairs = append(pairs, "endpoint", f.address)
	}
	if f.method != "" {
		pairs = append(pairs, "method", f.method)
	}
	pairs = append(pairs, "code", f.code.String())
	if f.reason != wire.Reason_Unspecified {
		pairs = append(pairs, "reason", cmp.Or(reasonNames[f.reason], fmt.Sprint(f.reason)))
	}
	return pairs
}

func (c *Clerk) logRetry(f *failure, more ...any) {
	if !f.isDrained {
		c.config.Logger.Info("retrying", append(f.attributes(), more...)...)
	}
}
