package distribkv

import (
	"errors"
	"math"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"unicode"
)

var (
	endpointPattern = regexp.MustCompile(`^((?i)https?://)?([\w.:%\[\]-]*):(\+?[\w-]+)/?$`)
	hostPattern     = regexp.MustCompile(`^[\w.-]*$`)
)

// parseEndpoints returns the items of lists with commas as host:port, and whether any of them asks for TLS.
func parseEndpoints(lists []string) (addresses []string, isSecure bool, _ error) {
	for _, list := range lists {
		list = strings.TrimRightFunc(list, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
		for item := range strings.SplitSeq(list, ",") {
			parts := endpointPattern.FindStringSubmatch(strings.TrimSpace(item))
			if parts == nil {
				return nil, false, invalid("the endpoint %q is not host:port", item)
			}
			scheme, host, port := parts[1], parts[2], parts[3]
			// Without brackets, the port could be the last group of an IPv6 address.
			isAmbiguous := isIP(host + ":" + port)
			if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
				host = host[1 : len(host)-1]
			}
			if isAmbiguous || !(isIP(host) || hostPattern.MatchString(host)) {
				return nil, false, invalid("the endpoint %q is neither host:port nor [IPv6]:port", item)
			}
			if !isPort(port) {
				return nil, false, invalid("the port of the endpoint %q is not 1 to 65535", item)
			}
			addresses = append(addresses, net.JoinHostPort(host, port))
			isSecure = isSecure || strings.EqualFold(scheme, "https://")
		}
	}
	return addresses, isSecure, nil
}

func isIP(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil
}

// isPort also accepts the name of a service, as [net.Dial] does.
func isPort(port string) bool {
	// LookupPort alone lets some large numbers wrap around.
	number, err := strconv.Atoi(port)
	if errors.Is(err, strconv.ErrSyntax) {
		number, err = net.LookupPort("tcp", port)
	}
	return err == nil && number > 0 && number <= math.MaxUint16
}
