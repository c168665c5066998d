package distribkv

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"weak"
)

// LoadTLS reads PEM files. With an empty caFile, it trusts the system's authorities. With an empty certFile
// and keyFile, the client has no certificate.
//
// A Clerk reads the files again for each new connection, and uses their last valid content. It keeps RootCAs
// or a certificate that the program has changed in the returned Config.
func LoadTLS(caFile, certFile, keyFile string) (*tls.Config, error) {
	config := &tls.Config{}
	if caFile != "" {
		authorities, err := readAuthorities(caFile)
		if err != nil {
			return nil, err
		}
		config.RootCAs = authorities.Clone()
		addReloader(config.RootCAs, authorities, readAuthorities, caFile)
	}
	if certFile != "" || keyFile != "" {
		certificate, err := readCertificate(certFile, keyFile)
		if err != nil {
			return nil, err
		}
		handed := certificate
		handed.Certificate = slices.Clone(certificate.Certificate)
		config.Certificates = []tls.Certificate{handed}
		addReloader(&handed.Certificate[0], certificate, readCertificate, certFile, keyFile)
	}
	return config, nil
}

func readAuthorities(files ...string) (*x509.CertPool, error) {
	text, err := os.ReadFile(files[0])
	if err != nil {
		return nil, fmt.Errorf("distribkv: cannot read the CA: %w", err)
	}
	authorities := x509.NewCertPool()
	if !authorities.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("distribkv: %s contains no certificate in PEM format", files[0])
	}
	return authorities, nil
}

func readCertificate(files ...string) (tls.Certificate, error) {
	certificate, err := tls.LoadX509KeyPair(files[0], files[1])
	if err != nil {
		err = fmt.Errorf("distribkv: cannot load %q with the key %q: %w", files[0], files[1], err)
	}
	return certificate, err
}

// A reloader has the files of the authorities, or those of a certificate.
type reloader[T any] struct {
	files []string
	read  func(files ...string) (T, error)
	first T

	mu        sync.Mutex
	lastValid T
}

// reloaders finds a reloader by a weak pointer into its tls.Config, which clones share. An entry ends with
// the last clone. The hooks of tls.Config are no alternative: they replace the authorities only with
// InsecureSkipVerify, and they override a certificate that the program sets later.
var reloaders sync.Map

// addReloader needs a content that does not refer to the owner, or the entry would never end.
func addReloader[O, T any](owner *O, content T, read func(...string) (T, error), files ...string) {
	r := &reloader[T]{read: read, first: content, lastValid: content}
	for _, file := range files {
		// The program may change its directory, and a second read of a pipe may block.
		path, pathErr := filepath.Abs(file)
		if info, err := os.Stat(path); cmp.Or(pathErr, err) != nil || !info.Mode().IsRegular() {
			return
		}
		r.files = append(r.files, path)
	}
	var key any = weak.Make(owner)
	reloaders.Store(key, r)
	runtime.AddCleanup(owner, reloaders.Delete, key)
}

func reloaderOf[T, O any](owner *O) *reloader[T] {
	found, _ := reloaders.Load(weak.Make(owner))
	r, _ := found.(*reloader[T])
	return r
}

func (r *reloader[T]) reload(logger *slog.Logger) T {
	r.mu.Lock()
	defer r.mu.Unlock()
	if content, err := r.read(r.files...); err == nil {
		r.lastValid = content
	} else {
		logger.Warn("cannot reload a TLS file, using its previous content", "error", err)
	}
	return r.lastValid
}

// tlsConfig returns the configuration for this connection, which records its client certificate.
func (c *connection) tlsConfig() *tls.Config {
	config := c.config.TLS.Clone()
	if config == nil {
		return nil
	}
	if r := reloaderOf[*x509.CertPool](config.RootCAs); r != nil && r.first.Equal(config.RootCAs) {
		config.RootCAs = r.reload(c.config.Logger)
	}
	config.GetClientCertificate = func(info *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		chosen, err := c.config.chooseCertificate(info)
		if chosen != nil && len(chosen.Certificate) > 0 {
			c.certificate.Store(credential(chosen.Certificate[0]))
		} else {
			c.certificate.Store(anonymous)
		}
		return chosen, err
	}
	return config
}

// chooseCertificate follows the rules of crypto/tls, but with the current files.
func (c *Config) chooseCertificate(info *tls.CertificateRequestInfo) (*tls.Certificate, error) {
	if get := c.TLS.GetClientCertificate; get != nil {
		return get(info)
	}
	for _, certificate := range c.TLS.Certificates {
		if chain := certificate.Certificate; len(chain) > 0 {
			r := reloaderOf[tls.Certificate](&chain[0])
			if r != nil && slices.EqualFunc(chain, r.first.Certificate, slices.Equal) {
				certificate = r.reload(c.Logger)
			}
		}
		if info.SupportsCertificate(&certificate) == nil {
			return &certificate, nil
		}
	}
	return &tls.Certificate{}, nil
}
