"""Starts the application in each language, and gives it a certificate, a token and data."""

import http.client
import json
import ssl
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from rig import require, wait_until

DIRECTORY = Path(__file__).resolve().parent
SECURITY_FLAGS = ("--require-token", "--http-cert=http.crt", "--http-key=http.key")


def application_commands(program: str) -> dict[str, list[str]]:
    return {
        "python": [sys.executable, str(DIRECTORY / "application.py")],
        "javascript": ["node", str(DIRECTORY / "application.mjs")],
        "rust": [str(Path(program).parent / "examples/application")],
    }


class MirrorState(NamedTuple):
    values: list[str | None]
    size: int
    age: float | None
    stale: bool


def ask(application: subprocess.Popen[bytes], keys: Sequence[str]) -> list[MirrorState]:
    assert application.stdin and application.stdout
    application.stdin.write(" ".join(keys).encode() + b"\n")
    application.stdin.flush()
    line = application.stdout.readline()
    assert line, "the application has exited"
    return [MirrorState(**state) for state in json.loads(line)]


def create_certificate(ips: Iterable[str]) -> None:
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=test -keyout http.key "
        "-out http.crt -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:" + ",IP:".join(ips)
    )
    subprocess.run(command.split(), check=True, capture_output=True)


def client_environment(addresses: Iterable[str], token: str) -> dict[str, str]:
    endpoints = ",".join(f"https://{address}" for address in addresses)
    return {"MANGROVE_ENDPOINTS": endpoints, "MANGROVE_TOKEN": token, "MANGROVE_CA": "http.crt"}


class Operator:
    """Uses one node with the operator token, and without the clients under test."""

    def __init__(self, program: str, address: str) -> None:
        self.program, self.address = program, address
        self.token = subprocess.check_output([program, "token", "operator", "secret"], text=True).strip()
        self.context = ssl.create_default_context(cafile="http.crt")

    def request(self, method: str, path: str, body: str | None = None, token: str | None = None) -> bytes | None:
        """Returns the body of a response with status 200, and otherwise None."""
        connection = http.client.HTTPSConnection(self.address, timeout=30, context=self.context)
        headers = {"Authorization": f"Bearer {token or self.token}", "Content-Type": "application/json"}
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.read() if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def wait_for(self, path: str, token: str | None = None) -> None:
        wait_until(lambda: self.request("GET", path, token=token) is not None, f"{path} at {self.address}")

    def create_token(self, *arguments: str) -> str:
        environment = client_environment([self.address], self.token)
        command = [self.program, "token", "new", *arguments]
        return subprocess.run(command, env=environment, text=True, check=True, capture_output=True).stdout.strip()

    def write(self, values: Mapping[str, str | None]) -> None:
        """Puts the values, and deletes the keys whose value is None."""
        operations = [
            {"op": "delete", "key": key} if text is None else {"op": "put", "key": key, "text": text}
            for key, text in values.items()
        ]
        body = self.request("POST", "/v1/batch", json.dumps({"operations": operations}))
        require(body is not None and b'"problem"' not in body, f"a batch failed: {body!r}")
