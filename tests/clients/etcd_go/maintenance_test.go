package clients

import (
	"bytes"
	"crypto/sha256"
	"io"
	"math"
	"regexp"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const storageVersion = "3.7.0"

// awaitStatus returns the first status with a storage version. etcd sets it shortly after its start.
func (s scene) awaitStatus() (status *clientv3.StatusResponse) {
	s.Helper()
	s.eventually("a storage version", func() (any, bool) {
		status = must(s.client.Status(s.ctx, s.client.Endpoints()[0]))(s)
		return status, status.StorageVersion != ""
	})
	return status
}

func memberStatus(s scene) {
	status := s.awaitStatus()
	if !regexp.MustCompile(`^3\.7\.\d+$`).MatchString(status.Version) {
		s.Fatalf("got version %q, want 3.7.x", status.Version)
	}
	s.equal(status.StorageVersion, storageVersion)
	s.equal(status.Leader, status.Header.MemberId)
	s.equal(len(status.Errors), 0)
	if status.DbSizeQuota <= 0 {
		s.Fatalf("got dbSizeQuota %d, want a positive size", status.DbSizeQuota)
	}
	if status.DowngradeInfo == nil || status.DowngradeInfo.Enabled {
		s.Fatalf("got downgradeInfo %v, want it present and disabled", status.DowngradeInfo)
	}
}

func hashKV(s scene) {
	endpoint := s.client.Endpoints()[0]
	hash := func(revision int64) *clientv3.HashKVResponse {
		return must(s.client.HashKV(s.ctx, endpoint, revision))(s)
	}
	old := s.put(s.key, "1")
	before := hash(old)
	s.equal(before.HashRevision, old)
	current := s.put(s.key, "2")
	after := hash(old)
	s.equal([]any{after.HashRevision, after.Hash}, []any{old, before.Hash})

	newest := hash(0)
	if newest.HashRevision < current || newest.HashRevision > newest.Header.Revision {
		s.Fatalf("got hash_revision %d, want %d to %d", newest.HashRevision, current, newest.Header.Revision)
	}
	s.equal(hash(newest.HashRevision).Hash, newest.Hash)
	if newest.Hash == before.Hash {
		s.Fatalf("the hash is %d before and after a put", newest.Hash)
	}
	_, err := s.client.HashKV(s.ctx, endpoint, math.MaxInt64)
	s.equal(err, rpctypes.ErrFutureRev)
}

func snapshot(s scene) {
	s.awaitStatus()
	value := "value of " + s.key
	s.put(s.key, value)
	response := must(s.client.SnapshotWithVersion(s.ctx))(s)
	defer response.Snapshot.Close()
	s.equal(response.Version, storageVersion)
	file := must(io.ReadAll(response.Snapshot))(s)
	// etcdctl and etcdutl detect the checksum by this remainder.
	s.equal(len(file)%512, sha256.Size)
	database, checksum := file[:len(file)-sha256.Size], file[len(file)-sha256.Size:]
	s.equal([sha256.Size]byte(checksum), sha256.Sum256(database))
	if !bytes.Contains(database, []byte(value)) {
		s.Fatalf("the snapshot of %d bytes lacks the value of %s", len(file), s.key)
	}
}
