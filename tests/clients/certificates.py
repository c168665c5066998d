"""Certificates and revocation lists from openssl, and TLS clients that use them."""

import http.client
import ssl
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from processes import REQUEST_SECONDS, run

NEW_CERTIFICATE = ["openssl", "req", "-x509", "-noenc", "-days", "90"]
EC_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
RSA_KEY = ["-newkey", "rsa:2048"]
LOOPBACK = "DNS:localhost,IP:127.0.0.1"


@dataclass
class Certificate:
    cert: Path
    key: Path
    ca: Path

    def settings(self, prefix: str = "") -> dict[str, object]:
        """Mutual TLS for clients, or with the prefix `peer-` for peers."""
        files = {"cert-file": self.cert, "key-file": self.key, "trusted-ca-file": self.ca}
        settings: dict[str, object] = {prefix + name: str(path) for name, path in files.items()}
        return settings | {f"{prefix}client-cert-auth": True}

    def etcdctl_flags(self) -> list[str]:
        return [f"--cacert={self.ca}", f"--cert={self.cert}", f"--key={self.key}"]

    def context(self, version: ssl.TLSVersion | None = None, cipher: str | None = None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.ca)
        context.load_cert_chain(self.cert, self.key)
        if version:
            context.minimum_version = context.maximum_version = version
        if cipher:
            context.set_ciphers(cipher)
        return context


class Authority:
    def __init__(self, directory: Path, key_flags: list[str] = EC_KEY) -> None:
        directory.mkdir()
        self.directory = directory
        self.cert = directory / "ca.crt"
        self.key = directory / "ca.key"
        self.new = [*NEW_CERTIFICATE, *key_flags]
        fields = ["-subj", f"/CN={directory.name}", "-addext", "keyUsage=keyCertSign,cRLSign"]
        run(*self.new, *fields, "-out", self.cert, "-keyout", self.key)

    def issue(self, name: str, hosts: str = LOOPBACK, usage: str = "serverAuth,clientAuth") -> Certificate:
        issued = Certificate(self.directory / f"{name}.crt", self.directory / f"{name}.key", self.cert)
        fields = ["-subj", f"/CN={name}", "-addext", "basicConstraints=CA:FALSE"]
        fields += ["-addext", f"extendedKeyUsage={usage}"]
        fields += ["-addext", f"subjectAltName={hosts}"] if hosts else []
        signer = ["-CA", str(self.cert), "-CAkey", str(self.key)]
        run(*self.new, *fields, *signer, "-out", issued.cert, "-keyout", issued.key)
        return issued

    def revoke(self, *certificates: Certificate, form: str = "DER") -> Path:
        """Replaces the revocation list atomically, and returns its path."""
        index, config, pem, draft = (self.directory / name for name in ["index", "config", "pem", "draft"])
        index.write_text("")
        config.write_text(f"[list]\ndatabase = {index}\n[extensions]\nauthorityKeyIdentifier = keyid\n")
        ca = ["openssl", "ca", "-config", str(config), "-name", "list", "-md", "sha256"]
        ca += ["-cert", str(self.cert), "-keyfile", str(self.key)]
        for certificate in certificates:
            run(*ca, "-revoke", certificate.cert)
        run(*ca, "-gencrl", "-crldays", "90", "-crlexts", "extensions", "-out", pem)
        run("openssl", "crl", "-in", pem, "-outform", form, "-out", draft)
        return draft.replace(self.directory / "revoked.crl")

    def token_keys(self) -> tuple[Path, Path]:
        """Returns a private and a public RSA key for `--auth-token=jwt`."""
        private, public = self.directory / "jwt.key", self.directory / "jwt.pub"
        run("openssl", "genrsa", "-out", private, "2048")
        run("openssl", "rsa", "-in", private, "-pubout", "-out", public)
        return private, public


def handshakes(port: int, context: ssl.SSLContext) -> bool:
    with closing(connection_to(port, context)) as connection:
        try:
            connection.connect()
        except (ssl.SSLError, ConnectionResetError):
            return False
        return True


def answers(port: int, context: ssl.SSLContext) -> bool:
    """Sends a request, because with TLS 1.3 a client's handshake ends before its certificate is checked."""
    with closing(connection_to(port, context)) as connection:
        try:
            connection.request("GET", "/health")
            return connection.getresponse().status == 200
        except (ssl.SSLError, ConnectionResetError, BrokenPipeError):
            return False


def connection_to(port: int, context: ssl.SSLContext) -> http.client.HTTPSConnection:
    return http.client.HTTPSConnection("127.0.0.1", port, timeout=REQUEST_SECONDS, context=context)
