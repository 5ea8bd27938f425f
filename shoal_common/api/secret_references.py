"""Docker's secret and config references, extended with the data version that tasks receive."""

from shoal_common.api.ids import Id
from shoal_common.api.states import Kind
from shoal_common.api.values import Value


class FileTarget(Value, frozen=True, kw_only=True):
    """The file that exposes a secret or config inside the container. `mode` is a numeric Unix mode."""

    name: str = ""
    uid: str = ""
    gid: str = ""
    mode: int = 0


class SecretReference(Value, frozen=True, kw_only=True):
    file: FileTarget | None = None
    secret_id: str = ""
    secret_name: str = ""
    data_version: int = 1
    """Shoal extension: the secret version. Set during admission; a client-supplied value is ignored."""

    @property
    def kind(self) -> Kind:
        return Kind.SECRET

    @property
    def file_id(self) -> Id:
        return self.secret_id

    @property
    def name(self) -> str:
        return self.secret_name


class RuntimeTarget(Value, frozen=True, kw_only=True):
    """Target of a config that is used by the runtime (as a credential spec) instead of mounted as a file."""


class ConfigReference(Value, frozen=True, kw_only=True):
    file: FileTarget | None = None
    runtime: RuntimeTarget | None = None
    config_id: str = ""
    config_name: str = ""
    data_version: int = 1
    """Shoal extension; see `SecretReference.data_version`."""

    @property
    def kind(self) -> Kind:
        return Kind.CONFIG

    @property
    def file_id(self) -> Id:
        return self.config_id

    @property
    def name(self) -> str:
        return self.config_name


FileReference = SecretReference | ConfigReference
