package distribkv

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"testing"
	"time"
	"weak"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
)

// A secureFake has one self-signed certificate, which is also the CA and the required client certificate.
type secureFake struct {
	*fake
	file   string // with the certificate and its key
	config atomic.Pointer[tls.Config]
}

func newSecureFake(t *testing.T) *secureFake {
	t.Parallel()
	f := &secureFake{file: filepath.Join(t.TempDir(), "all.pem")}
	f.rotate(t)
	current := func(*tls.ClientHelloInfo) (*tls.Config, error) { return f.config.Load(), nil }
	f.fake = newFakeOn(t, tls.NewListener(listen(t), &tls.Config{GetConfigForClient: current}))
	return f
}

// rotate replaces the certificate for new connections.
func (f *secureFake) rotate(t *testing.T) {
	public, private, err := ed25519.GenerateKey(nil)
	wantError(t, err, nil)
	template := &x509.Certificate{
		Subject:     pkix.Name{CommonName: rand.Text()},
		NotAfter:    time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	wantError(t, err, nil)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	wantError(t, err, nil)
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})
	text = append(text, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	wantError(t, os.WriteFile(f.file, text, 0o600), nil)
	config := f.load(t)
	config.ClientCAs, config.ClientAuth = config.RootCAs, tls.RequireAndVerifyClientCert
	config.NextProtos = []string{"h2"}
	f.config.Store(config)
}

func (f *secureFake) load(t *testing.T) *tls.Config {
	config, err := LoadTLS(f.file, f.file, f.file)
	wantError(t, err, nil)
	return config
}

func TestNewConnectionUsesTheLatestValidFiles(t *testing.T) {
	f := newSecureFake(t)
	clerk := newClerk(t, Config{TLS: f.load(t).Clone()}, f.address)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	for _, change := range []func(){
		func() { f.rotate(t) },
		func() { wantError(t, os.Truncate(f.file, 100), nil) },
		func() { wantError(t, os.Remove(f.file), nil) },
	} {
		change()
		f.inject(loseAnswer)
		wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	}
}

func TestReloadKeepsTheChangesOfTheProgram(t *testing.T) {
	f := newSecureFake(t)
	config := f.load(t)
	f.file += ".other"
	f.rotate(t)
	config.Certificates[0] = f.load(t).Certificates[0]
	config.RootCAs.AddCert(config.Certificates[0].Leaf)
	wantError(t, add(t.Context(), newClerk(t, Config{TLS: config}, f.address), "a", "x"), nil)
}

func TestReloadedCertificateProvesNoEndOfASession(t *testing.T) {
	f := newSecureFake(t)
	clerk := newClerk(t, Config{TLS: f.load(t), SessionTTL: time.Hour}, f.address)
	abandonWrite := func() {
		f.inject(loseAnswer, refuse(codes.FailedPrecondition, wire.Reason_SessionExpired))
		wantError(t, add(t.Context(), clerk, "a", "old"), ErrOutcomeUnknown)
		f.locked(func() {
			clear(f.sessions)
			clear(f.requests)
			f.feature = orderedEnds
		})
	}
	abandonWrite()
	wantError(t, add(t.Context(), clerk, "a", "same certificate"), nil)

	f.rotate(t)
	abandonWrite()
	ctx, cancel := context.WithCancel(t.Context())
	later := async(func() error { return add(ctx, clerk, "a", "other certificate") })
	eventually(t, func() bool { return len(later) > 0 || len(f.received(wire.Session_KeepAlive)) > 2 })
	cancel()
	wantError(t, <-later, ErrUnavailable)
}

func TestReloadersEndWithTheirConfig(t *testing.T) {
	config := newSecureFake(t).load(t)
	for _, key := range []any{weak.Make(config.RootCAs), weak.Make(&config.Certificates[0].Certificate[0])} {
		eventually(t, func() bool {
			runtime.GC()
			_, isKept := reloaders.Load(key)
			return !isKept
		})
	}
}

func TestErrorNamesTheMissingClientCertificate(t *testing.T) {
	f := newSecureFake(t)
	config, err := LoadTLS(f.file, "", "")
	wantError(t, err, nil)
	awaitText(t, newClerk(t, Config{TLS: config}, f.address), "client certificate")
}

func TestHandshakesMayOutlastAnAttempt(t *testing.T) {
	const roundTrip = 750 * time.Millisecond
	f := newSecureFake(t)
	address := delayingProxy(t, f.address, roundTrip/2)
	config := &Config{TLS: f.load(t), AttemptTimeout: 2 * time.Second}
	conn, failed := dialer{config: config, address: address}.connect(t.Context(), address)
	want(t, failed, nil)
	conn.close()
}
