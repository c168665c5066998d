// TLS and access control, set up alike on both servers.

package main

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const caName = "ca.pem"

// createCertificates writes a CA, and one certificate for all nodes. It returns the settings of a client, and
// the flags of a node.
func createCertificates(dir string) (*tls.Config, []string, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	from, until := time.Now().Add(-time.Hour), time.Now().AddDate(0, 1, 0)
	ca := &x509.Certificate{
		Subject: pkix.Name{CommonName: "ca"}, NotBefore: from, NotAfter: until,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	leaf := &x509.Certificate{
		Subject: pkix.Name{CommonName: "node"}, NotBefore: from, NotAfter: until,
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	caBytes, caErr := x509.CreateCertificate(rand.Reader, ca, ca, key.Public(), key)
	leafBytes, leafErr := x509.CreateCertificate(rand.Reader, leaf, ca, key.Public(), key)
	keyBytes, keyErr := x509.MarshalPKCS8PrivateKey(key)
	err = cmp.Or(caErr, leafErr, keyErr)
	write := func(name, kind string, bytes []byte) string {
		file := filepath.Join(dir, name)
		err = cmp.Or(err, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: bytes}), 0o600))
		return file
	}
	certFile := write("node.pem", "CERTIFICATE", leafBytes)
	keyFile := write("key.pem", "PRIVATE KEY", keyBytes)
	flags := []string{
		"--cert-file", certFile, "--key-file", keyFile,
		"--peer-cert-file", certFile, "--peer-key-file", keyFile,
		"--peer-trusted-ca-file", write(caName, "CERTIFICATE", caBytes), "--peer-client-cert-auth",
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: caBytes}))
	return &tls.Config{RootCAs: roots}, flags, err
}

// enableAccessControl makes later clients log in as a user other than root, whose permissions are checked.
func (t *trial) enableAccessControl() error {
	const user = "bench"
	client, err := t.connect(t.cluster.nodes[0].url)
	if err != nil {
		return err
	}
	defer client.Close()
	if err := cmp.Or(t.addUser(client, "root"), t.addUser(client, user)); err != nil {
		return err
	}
	_, err = client.AuthEnable(t.ctx)
	t.user = user
	// A follower of etcd refuses logins until it has applied the change.
	sleep(t.ctx, 500*time.Millisecond)
	return err
}

// addUser adds a user who may read and write below "/". Its password and role equal its name.
func (t *trial) addUser(client *clientv3.Client, name string) (err error) {
	check := func(_ any, callErr error) { err = cmp.Or(err, callErr) }
	check(client.RoleAdd(t.ctx, name))
	check(client.UserAdd(t.ctx, name, name))
	check(client.UserGrantRole(t.ctx, name, name))
	if name != "root" {
		readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
		check(client.RoleGrantPermission(t.ctx, name, "/", clientv3.GetPrefixRangeEnd("/"), readWrite))
	}
	return err
}
