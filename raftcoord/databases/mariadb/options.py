"""The options of a MariaDB URL. Their names are those of PyMySQL, mysqlclient and SQLAlchemy."""

from typing import Final

from raftcoord.databases.options import Options, TlsMode, TlsOptions
from raftcoord.errors import ConfigError

TIMEOUT_OPTIONS: Final = ("connect_timeout", "read_timeout", "write_timeout")
CHARSET: Final = "utf8mb4"
"""The only supported character set. Any other would corrupt some characters in payloads and messages."""
_MODE_NAMES: Final = ("ssl_mode", "ssl-mode")
_TLS_FILE_OPTIONS: Final = ("ssl_ca", "ssl_capath", "ssl_cert", "ssl_key")
_TLS_MODE_BY_FLAG: Final = {
    "ssl": TlsMode.REQUIRED,
    "ssl_verify_cert": TlsMode.VERIFY_CA,
    "ssl_verify_identity": TlsMode.VERIFY_IDENTITY,
    "ssl_check_hostname": TlsMode.VERIFY_IDENTITY,
    "ssl_disabled": TlsMode.DISABLED,
}
"""The TLS mode that each boolean option requires when true."""
SUPPORTED_OPTIONS: Final = frozenset(
    {
        "unix_socket",
        "user",
        "password",
        "init_command",
        "ssl_cipher",
        *TIMEOUT_OPTIONS,
        *_MODE_NAMES,
        *_TLS_FILE_OPTIONS,
        *_TLS_MODE_BY_FLAG,
    }
)
"""The options that all drivers support."""


def parse_tls_options(options: Options) -> TlsOptions | None:
    """Return the strictest TLS settings that the options require, or None for the driver's default.

    Raises ConfigError.
    """
    modes = {mode.name.lower(): mode for mode in TlsMode}
    demands = {name: mode for name in _MODE_NAMES if (mode := options.get_choice(name, modes))}
    demands |= {name: mode for name, mode in _TLS_MODE_BY_FLAG.items() if options.get_bool(name)}
    demands |= {
        name: TlsMode.REQUIRED for name in (*_TLS_FILE_OPTIONS, "ssl_cipher", "ssl_key_password") if name in options
    }
    if options.get_bool("ssl") is False:
        demands["ssl"] = TlsMode.DISABLED
    if not demands:
        return None
    weakest, strictest = min(demands, key=demands.__getitem__), max(demands, key=demands.__getitem__)
    mode = demands[strictest]
    if demands[weakest] is TlsMode.DISABLED and mode is not TlsMode.DISABLED:
        raise ConfigError(
            f"the options {weakest} and {strictest} of the database URL contradict each other; remove one"
        )
    for name in ("ssl_key", "ssl_key_password"):
        if name in options and "ssl_cert" not in options:
            raise ConfigError(f"the option {name} of the database URL needs ssl_cert; add that option")
    ca, capath, cert, key = map(options.get_path, _TLS_FILE_OPTIONS)
    if (ca or capath) and options.get_bool("ssl_verify_cert") is not False:
        mode = max(mode, TlsMode.VERIFY_CA)
    if mode is TlsMode.VERIFY_CA and not (ca or capath):  # anyone can get a certificate from a public authority
        mode = TlsMode.VERIFY_IDENTITY
    if mode is TlsMode.PREFERRED:
        return None
    return TlsOptions(mode, ca, capath, cert, key, options.get("ssl_key_password"), options.get("ssl_cipher"))
