"""Finds the endpoints and credentials in the arguments, the environment and files, in that order of precedence."""

import os
import re
import ssl
from collections.abc import Sequence
from urllib.parse import urlsplit

from ._log import logger
from ._operator_token import SECRET_PREFIX, operator_token

Path = str | os.PathLike[str]

FILE_BYTES_MAX = 4 << 20
ACCESS_FILE_HEADER = "# Mangrove access file, format 1."
CERTIFICATE = re.compile(r"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----[^-]+-----END [A-Z0-9 ]*CERTIFICATE-----")


class Settings:
    """The current `urls`, `token` and `tls`, which `reload` replaces if their files have changed."""

    def __init__(
        self,
        endpoints: str | Sequence[str] | None,
        token: str | None,
        token_file: Path | None,
        ca: Path | None,
        cert: Path | None,
        key: Path | None,
    ) -> None:
        environment = os.environ
        if token and token_file:
            raise ValueError("pass either a token or a token file")
        if token is None and token_file is None:
            token = environment.get("MANGROVE_TOKEN", "").strip()
            token_file = None if token else environment.get("MANGROVE_TOKEN_FILE")
        if cert is None:
            cert, key = environment.get("MANGROVE_CLIENT_CERT"), key or environment.get("MANGROVE_CLIENT_KEY")
        if key and not cert:
            raise ValueError("a private key needs its client certificate")
        self._endpoints = environment.get("MANGROVE_ENDPOINTS") if endpoints is None else endpoints
        self._token = token or ""
        ca = environment.get("MANGROVE_CA") if ca is None else ca
        # A program may change its directory before a file is read again.
        self._token_file, self._ca, self._cert, self._key = (
            os.path.abspath(path) if path else None for path in (token_file, ca, cert, key)
        )
        self._texts: dict[str, str] = {}
        self._last_warning = ""
        self._load()

    def reload(self) -> None:
        """Keeps the current settings if a file is unusable, as it may be while it is being replaced."""
        try:
            if any(os.path.isfile(path) and read_text(path) != text for path, text in self._texts.items()):
                self._load()
                logger.info("The client has read its changed credentials.")
        except (OSError, ValueError) as error:
            if str(error) != self._last_warning:
                logger.warning("The client keeps its credentials, because the new ones are unusable: %s", error)
            self._last_warning = str(error)

    def _load(self) -> None:
        texts: dict[str, str] = {}

        def read(path: str) -> str:
            # A pipe can be read only once.
            is_gone = path in self._texts and not os.path.isfile(path)
            texts[path] = self._texts[path] if is_gone else texts.get(path) or read_text(path)
            return texts[path]

        token, endpoints, ca = self._token.strip(), self._endpoints, self._ca
        if self._token_file:
            text = read(self._token_file)
            token = parse_token(self._token_file, text)
            if ACCESS_FILE_HEADER in text:
                endpoints = find_field("endpoints", text) if endpoints is None else endpoints
                ca = ca or (self._token_file if "-----BEGIN" in text else None)
        urls = parse_endpoints("127.0.0.1:7710" if endpoints is None else endpoints)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # Without this flag, OpenSSL does not trust an intermediate CA.
        tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if any(url.startswith("https:") for url in urls):
            if ca:
                tls.load_verify_locations(cadata=find_certificates(ca, read(ca)))
            else:
                tls.load_default_certs()
            if self._cert:
                for path in filter(os.path.isfile, (self._cert, self._key or self._cert)):
                    read(path)
                # Without a password, OpenSSL would prompt on the terminal if the key is encrypted.
                tls.load_cert_chain(self._cert, self._key, password="")
        self.urls, self.token, self.tls, self._texts = urls, token, tls, texts


def read_text(path: str) -> str:
    """Decodes UTF-8, and removes byte-order marks, indentation and carriage returns."""
    with open(path, "rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"{path} is too large for a file of credentials")
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        # The original error holds the file's contents, which are secret.
        raise ValueError(f"{path} is not valid UTF-8: save the file as UTF-8") from None
    lines = text.replace("\ufeff", "").splitlines()
    return "\n".join(line.strip() for line in lines).strip()


def parse_token(path: str, text: str) -> str:
    if ACCESS_FILE_HEADER in text:
        token = find_field("token", text)
        if not re.fullmatch(r"mangrove-token-\S+\.[\w-]{43}", token):
            raise ValueError(f"the access file {path} has no valid token, and may be truncated")
        return token
    if SECRET_PREFIX in text:
        if not (derived := operator_token(text)):
            raise ValueError(f"the cluster secret in {path} was truncated or altered")
        return derived
    if not re.fullmatch("[!-~]+", text):
        raise ValueError(f"{path} contains neither one token, nor an access file, nor the cluster secret")
    return text


def find_field(name: str, text: str) -> str:
    match = re.search(f"^{name} +(.*)", text, re.MULTILINE)
    return match[1] if match else ""


def find_certificates(path: str, text: str) -> str:
    if not (certificates := CERTIFICATE.findall(text)):
        raise ValueError(f"{path} contains no certificate in PEM format")
    return "\n".join(certificates)


def parse_endpoints(endpoints: str | Sequence[str]) -> list[str]:
    items = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    if not (urls := [parse_endpoint(item.strip()) for item in items if item.strip()]):
        raise ValueError("the list of endpoints is empty")
    return urls


def parse_endpoint(endpoint: str) -> str:
    if "@" in endpoint:
        raise ValueError("an endpoint must not contain credentials; use an access token")
    url = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
    has_port = url.port or "://" in endpoint
    if url.scheme not in ("http", "https") or not url.hostname or not has_port or url.query or url.fragment:
        raise ValueError(f"the endpoint {endpoint!r} is neither host:port nor an HTTP or HTTPS URL")
    return url.geturl().rstrip("/")
