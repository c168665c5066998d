package distribkv

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net"
	"strings"
	"time"
)

const (
	// lookupTimeoutMin leaves a resolver the time to try its other name servers.
	lookupTimeoutMin = time.Minute
	// dialStagger is the head start of one IP address of a name over the next one.
	dialStagger = 100 * time.Millisecond
	// dialDoublingsMax bounds the growth of the time for a handshake after timeouts.
	dialDoublingsMax = 2
)

// resolve returns the IP addresses of host:port, each with the port.
func resolve(ctx context.Context, address string, config *Config) ([]string, *failure) {
	host, port, _ := net.SplitHostPort(address)
	if host == "" {
		return []string{address}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, max(config.Timeout, lookupTimeoutMin))
	defer cancel()
	found, err := net.DefaultResolver.LookupIPAddr(ctx, host)
	if len(found) == 0 {
		return nil, unavailable("%s: the lookup of the name failed: %v", address, err)
	}
	var ips []string
	for _, ip := range found {
		ips = append(ips, net.JoinHostPort(ip.String(), port))
	}
	return ips, nil
}

// A dialer connects to one of the IP addresses of a name.
type dialer struct {
	config   *Config
	address  string
	home     identity // zero before the first connection
	timeouts int      // of the handshakes since the last success
	// sendsPings detects a silent node during calls that are silent themselves.
	sendsPings bool
}

type dialed struct {
	conn    *connection
	failure *failure
	// isPartial means that another IP address of conn's family has failed. Nodes often serve only one family.
	isPartial bool
	isIPv6    bool
}

// race dials side by side, and returns the first connection that identifies the home cluster. It returns one
// to another cluster only after all dials have ended.
func (d dialer) race(ctx context.Context, ips []string) dialed {
	if d.home != (identity{}) {
		// A node without a quorum answers Identify too, so it must not always come first.
		rand.Shuffle(len(ips), func(i, j int) { ips[i], ips[j] = ips[j], ips[i] })
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan dialed)
	var best dialed
	familyHasFailed := map[bool]bool{}
	for running := 0; len(ips) > 0 || running > 0; {
		var stagger <-chan time.Time
		if len(ips) > 0 {
			go func(ip string) {
				conn, f := d.connect(ctx, ip)
				results <- dialed{conn: conn, failure: f, isIPv6: strings.HasPrefix(ip, "[")}
			}(ips[0])
			ips = ips[1:]
			running++
			stagger = time.After(dialStagger)
		}
		select {
		case <-stagger:
		case result := <-results:
			running--
			if result.conn == nil {
				familyHasFailed[result.isIPv6] = true
			}
			if d.isBetter(result, best) {
				best, result = result, best
			}
			if result.conn != nil {
				result.conn.close()
			}
			if d.isHome(best.conn) {
				ips = nil
				cancel()
			}
		}
	}
	best.isPartial = familyHasFailed[best.isIPv6]
	return best
}

func (d dialer) isHome(conn *connection) bool {
	return conn != nil && conn.cluster == cmp.Or(d.home, conn.cluster)
}

func (d dialer) isBetter(result, best dialed) bool {
	if best.conn != nil {
		return d.isHome(result.conn) && !d.isHome(best.conn)
	}
	// A failure of Identify explains more than a closed port, such as that of IPv6 on localhost.
	return result.conn != nil || best.failure == nil || result.failure.method != ""
}
