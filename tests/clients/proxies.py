"""HAProxy, Traefik and nginx before one node."""

import socket
from pathlib import Path

from processes import SHORT_PAUSE, Process

HAPROXY = """
defaults
  mode http
  timeout connect 10s
  timeout client 60s
  timeout server 60s
frontend clients
  bind 127.0.0.1:{port}
  default_backend node
backend node
  server node 127.0.0.1:{node_port} {protocol}
"""

TRAEFIK = """
http:
  routers:
    node: {{rule: "PathPrefix(`/`)", service: node}}
  services:
    node: {{loadBalancer: {{servers: [{{url: "{url}"}}]}}}}
"""

# By default nginx refuses requests beyond 1 MiB, which includes those with the largest values.
NGINX_BODY_SIZE = "client_max_body_size 8m;"
# `user` is for runs as root only; otherwise nginx ignores it.
NGINX = """
daemon off;
master_process off;
user root root;
pid {directory}/nginx.pid;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  client_body_temp_path {directory}/body;
  proxy_temp_path {directory}/proxy;
  fastcgi_temp_path {directory}/fastcgi;
  uwsgi_temp_path {directory}/uwsgi;
  scgi_temp_path {directory}/scgi;
  server {{
    listen 127.0.0.1:{port} http2;
    {directives}
    location / {{ grpc_pass grpc://127.0.0.1:{node_port}; }}
  }}
}}
"""


class Proxy(Process):
    """It is ready when it listens."""

    ready_pause = SHORT_PAUSE

    def is_ready(self) -> bool:
        with socket.socket() as client:
            return client.connect_ex((self.host, self.port)) == 0


class HAProxy(Proxy):
    def __init__(self, directory: Path, node_port: int, protocol: str = "proto h2") -> None:
        super().__init__("haproxy", directory)
        config = directory / "haproxy.cfg"
        config.write_text(HAPROXY.format(port=self.port, node_port=node_port, protocol=protocol))
        self.command = ["haproxy", "-db", "-f", str(config)]


class Traefik(Process):
    def __init__(self, directory: Path, url: str) -> None:
        # It listens before it has read its routes.
        super().__init__("traefik", directory, "/version")
        config = directory / "routes.yml"
        config.write_text(TRAEFIK.format(url=url))
        self.command = ["traefik", f"--entrypoints.clients.address={self.address}"]
        self.command += [f"--providers.file.filename={config}", "--serverstransport.insecureskipverify"]
        self.command += ["--global.checknewversion=false", "--global.sendanonymoususage=false"]


class Nginx(Proxy):
    def __init__(self, directory: Path, node_port: int, directives: str = NGINX_BODY_SIZE) -> None:
        super().__init__("nginx", directory)
        config = directory / "nginx.conf"
        text = NGINX.format(port=self.port, node_port=node_port, directory=directory, directives=directives)
        config.write_text(text)
        self.command = ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(config)]
