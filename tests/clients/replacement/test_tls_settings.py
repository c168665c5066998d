"""Each of etcd's TLS settings admits and refuses the right clients and peers."""

import ssl

import pytest

from certificates import LOOPBACK, Authority, answers, handshakes
from fleet import bootstrap, check_cluster, check_replication, grow
from processes import get, kill_all, start_all, wait_for
from support import ETCD

TLS12, TLS13 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
AES128 = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
AES256 = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"
CHACHA = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"
CBC = "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA"
OPENSSL_NAMES = {
    AES128: "ECDHE-ECDSA-AES128-GCM-SHA256",
    AES256: "ECDHE-ECDSA-AES256-GCM-SHA384",
    CHACHA: "ECDHE-ECDSA-CHACHA20-POLY1305",
}
INVALID_SETTINGS = {
    "unknown suite": ({"cipher-suites": "TLS_NO_SUCH_SUITE"}, "cipher"),
    "old version": ({"tls-min-version": "TLS1.1"}, "TLS1.1"),
    "no version": ({"tls-min-version": "TLS1.3", "tls-max-version": "TLS1.2"}, "version"),
}
# The settings of a cluster, and those of a node that has nothing in common with it.
DISJOINT_SETTINGS = {
    "versions": ({"tls-min-version": "TLS1.3"}, {"tls-min-version": "TLS1.2", "tls-max-version": "TLS1.2"}),
    "suites": ({"tls-max-version": "TLS1.2", "cipher-suites": AES128}, {"cipher-suites": AES256}),
}


@pytest.fixture
def client(ca):
    return ca.issue("client")


@pytest.fixture
def node(fleet, ca, client):
    """A node with mutual TLS on both ports, not started yet."""
    node = fleet.node()
    node.secure_clients(ca.issue("server"), client)
    node.secure_peers(ca.issue("peer"))
    return node


def check_excluded(node, members):
    """Restarts `node`. It cannot write, while the members can."""
    node.stop()
    check_replication(members)
    node.launch()
    assert node.attempt("--dial-timeout=3s", "--command-timeout=3s", "put", "lost", "1").returncode != 0
    assert node.is_running()
    assert members[0].etcdctl("get", "lost") == ""


@pytest.mark.parametrize("suite", OPENSSL_NAMES)
def test_cipher_suites(node, client, suite):
    """The list does not restrict TLS 1.3, and may include suites that a node lacks."""
    node.settings["cipher-suites"] = f"{suite},TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,{CBC}"
    bootstrap([node])
    for name, cipher in OPENSSL_NAMES.items():
        assert handshakes(node.client_port, client.context(TLS12, cipher)) == (name == suite), name
    assert answers(node.client_port, client.context(TLS13))


def test_cipher_suites_without_overlap(kvserver, node):
    node.settings["cipher-suites"] = CBC
    assert "cipher-suites" in node.refusal()


@pytest.mark.parametrize(("bound", "value"), [("min", "TLS1.3"), ("max", "TLS1.2")])
def test_tls_versions(node, client, bound, value):
    node.settings[f"tls-{bound}-version"] = value
    bootstrap([node])
    assert answers(node.client_port, client.context(TLS12)) == (value == "TLS1.2")
    assert answers(node.client_port, client.context(TLS13)) == (value == "TLS1.3")


@pytest.mark.parametrize("case", INVALID_SETTINGS)
def test_invalid_tls_settings(node, case):
    settings, cause = INVALID_SETTINGS[case]
    node.settings |= settings
    assert cause in node.refusal()


@pytest.mark.parametrize("case", DISJOINT_SETTINGS)
def test_peer_versions_and_suites(fleet, ca, case):
    common, other = DISJOINT_SETTINGS[case]
    nodes = fleet.three()
    for node in nodes:
        node.secure_peers(ca.issue(node.name))
        node.settings |= common
    bootstrap(nodes)
    nodes[2].settings |= other
    check_excluded(nodes[2], nodes[:2])


def test_auto_tls(fleet):
    """Scripts give the generated files to etcdctl."""
    node = fleet.node()
    node.serve_clients("https")
    node.settings["auto-tls"] = True
    cert, key = node.data / "fixtures/client/cert.pem", node.data / "fixtures/client/key.pem"
    node.etcdctl_flags = ["--insecure-skip-tls-verify"]
    bootstrap([node])
    assert get(node.client_port, "/version") is None
    assert key.stat().st_mode & 0o077 == 0
    first = cert.read_bytes()
    node.restart()
    assert cert.read_bytes() == first
    node.etcdctl_flags = [f"--cacert={cert}", f"--cert={cert}", f"--key={key}"]
    check_cluster([node])


def test_files_override_auto_tls(node, client, ca):
    node.settings["auto-tls"] = True
    node.start()
    assert answers(node.client_port, client.context())
    assert not answers(node.client_port, ssl.create_default_context(cafile=ca.cert))


def test_peer_auto_tls(fleet):
    nodes = fleet.three()
    for node in nodes:
        node.serve_peers("https")
        node.settings["peer-auto-tls"] = True
    nodes[0].start()
    grow(nodes)
    nodes[2].restart()
    check_cluster(nodes)
    nodes[2].unset("peer-auto-tls", "initial-cluster")
    nodes[2].serve_peers("http")
    check_excluded(nodes[2], nodes[:2])


def test_files_override_peer_auto_tls(fleet, ca):
    nodes = fleet.three()
    peer = ca.issue("peer")
    for node in nodes:
        node.secure_peers(peer)
        node.settings["peer-auto-tls"] = True
    bootstrap(nodes)
    nodes[2].unset(*peer.settings("peer-"))
    check_excluded(nodes[2], nodes[:2])


@pytest.mark.parametrize("form", ["DER", "PEM"])
def test_client_revocation(node, client, ca, form):
    if node.store is ETCD and form == "PEM":
        pytest.skip("etcd 3.7 reads only DER")
    early, late = ca.issue("early"), ca.issue("late")
    node.settings["client-crl-file"] = ca.revoke(early, form=form)
    bootstrap([node])
    for version in [TLS12, TLS13]:
        assert not answers(node.client_port, early.context(version))
        assert answers(node.client_port, late.context(version))
    ca.revoke(early, late, form=form)
    wait_for("the new list", lambda: not answers(node.client_port, late.context()))
    assert answers(node.client_port, client.context())


def test_revocation_list_of_one_of_two_authorities(node, client, ca, directory):
    other = Authority(directory / "other").issue("other")
    bundle = directory / "bundle.crt"
    bundle.write_text(ca.cert.read_text() + other.ca.read_text())
    other.ca = bundle
    node.settings |= {"trusted-ca-file": bundle, "client-crl-file": ca.revoke(client)}
    node.start()
    assert answers(node.client_port, other.context())
    assert not answers(node.client_port, client.context())


def test_corrupt_revocation_list_admits_no_client(node, client, ca):
    crl = ca.revoke(client)
    crl.write_bytes(crl.read_bytes()[:50])
    node.settings["client-crl-file"] = crl
    assert not (node.try_start() and answers(node.client_port, client.context()))


@pytest.mark.parametrize("index", [0, 2])
def test_peer_revocation(fleet, ca, index):
    """The id of the revoked node may decide which side opens a link."""
    nodes = fleet.three()
    certificates = [ca.issue(node.name) for node in nodes]
    for node, certificate in zip(nodes, certificates, strict=True):
        node.secure_peers(certificate)
        node.settings["peer-crl-file"] = ca.revoke()
    bootstrap(nodes)
    kill_all(nodes)
    ca.revoke(certificates[index])
    revoked = nodes.pop(index)
    revoked.unset("peer-crl-file")
    start_all(nodes)
    # etcd checks only incoming connections, and may still exchange messages over its outgoing ones.
    if fleet.store is not ETCD:
        check_excluded(revoked, nodes)
    ca.revoke()
    revoked.restart()
    check_cluster([*nodes, revoked])


@pytest.mark.parametrize("hosts", [LOOPBACK, ""], ids=["with hosts", "without hosts"])
def test_peer_client_certificate(fleet, ca, hosts):
    """Each certificate is valid for only one direction."""
    incoming, outgoing = ca.issue("incoming", usage="serverAuth"), ca.issue("outgoing", hosts, "clientAuth")
    nodes = fleet.three()
    for node in nodes:
        node.secure_peers(incoming)
        node.settings |= {"peer-client-cert-file": outgoing.cert, "peer-client-key-file": outgoing.key}
        if not hosts:
            node.settings["peer-cert-allowed-cn"] = "incoming,outgoing"
    bootstrap(nodes)


def test_untrusted_peer_client_certificate(fleet, ca, directory):
    nodes = [fleet.node("m1"), fleet.node("m2")]
    trusted = ca.issue("trusted")
    for node in nodes:
        node.secure_peers(ca.issue(node.name))
        node.settings |= {"peer-client-cert-file": trusted.cert, "peer-client-key-file": trusted.key}
    kill_all(bootstrap(nodes))
    untrusted = Authority(directory / "other").issue("untrusted")
    for node in nodes:
        node.settings |= {"peer-client-cert-file": untrusted.cert, "peer-client-key-file": untrusted.key}
        node.launch()
    assert nodes[0].attempt("--dial-timeout=3s", "--command-timeout=3s", "put", "lost", "1").returncode != 0


def test_peer_client_certificate_needs_its_key(node, client):
    node.settings["peer-client-cert-file"] = client.cert
    assert "key" in node.refusal().splitlines()[-1].lower()


def test_client_allowed_hostnames(node, ca):
    node.settings["client-cert-allowed-hostname"] = "api.store.test,127.0.0.9"
    node.start()
    allowed = ["DNS:api.store.test", "DNS:a.test,DNS:API.store.test", "DNS:*.store.test", "IP:127.0.0.9"]
    for hosts in [*allowed, "DNS:web.store.test", "DNS:x.api.store.test", "IP:127.0.0.1", ""]:
        # The common name does not count.
        client = ca.issue("api.store.test", hosts, "clientAuth")
        assert answers(node.client_port, client.context()) == (hosts in allowed), hosts


def test_wildcard_with_one_label(fleet, ca):
    nodes = fleet.three()
    peer = ca.issue("peer", "DNS:*.etcd")
    for node in nodes:
        node.secure_peers(peer, fleet.new_host(f"{node.name}.etcd"))
    bootstrap(nodes)
