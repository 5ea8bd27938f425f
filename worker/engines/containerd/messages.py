"""The subset of containerd's gRPC messages and methods that Shoal uses.

Field numbers come from containerd's api/ directory and are the same in 1.7 and 2.x. Unused fields are
omitted.
"""

from collections.abc import Mapping
from typing import Annotated, NamedTuple

from worker.engines.containerd.codec import Message


class Method[RequestT: Message, ResponseT: Message](NamedTuple):
    """A gRPC method with its request and response types."""

    path: str
    request: type[RequestT]
    response: type[ResponseT]


# -- common types --------------------------------------------------------------------------------------------
class Empty(Message, frozen=True, kw_only=True):
    """google.protobuf.Empty, also used for responses whose fields are ignored."""


class Any(Message, frozen=True, kw_only=True):
    """google.protobuf.Any: a serialized message with its type URL."""

    type_url: Annotated[str, 1] = ""
    value: Annotated[bytes, 2] = b""


class FieldMask(Message, frozen=True, kw_only=True):
    """The fields that an update applies to."""

    paths: Annotated[tuple[str, ...], 1] = ()


class Mount(Message, frozen=True, kw_only=True):
    """A filesystem mount."""

    type: Annotated[str, 1] = ""
    source: Annotated[str, 2] = ""
    target: Annotated[str, 3] = ""
    options: Annotated[tuple[str, ...], 4] = ()


class Platform(Message, frozen=True, kw_only=True):
    """An image platform, using GOOS and GOARCH values."""

    os: Annotated[str, 1] = ""
    architecture: Annotated[str, 2] = ""
    variant: Annotated[str, 3] = ""


class Descriptor(Message, frozen=True, kw_only=True):
    """OCI descriptor that references a blob by digest."""

    media_type: Annotated[str, 1] = ""
    digest: Annotated[str, 2] = ""
    size: Annotated[int, 3] = 0
    annotations: Annotated[Mapping[str, str], 5] = {}


class IdRequest(Message, frozen=True, kw_only=True):
    """Identifies a container, task, lease or sandbox by ID, or an image by name."""

    id: Annotated[str, 1] = ""


class ListRequest(Message, frozen=True, kw_only=True):
    """List request with filters such as `labels."name"==value`. Multiple filters are ORed."""

    filters: Annotated[tuple[str, ...], 1] = ()


# -- version and introspection -------------------------------------------------------------------------------
class VersionResponse(Message, frozen=True, kw_only=True):
    version: Annotated[str, 1] = ""


class PluginsRequest(Message, frozen=True, kw_only=True):
    filters: Annotated[tuple[str, ...], 1] = ()


class Plugin(Message, frozen=True, kw_only=True):
    exports: Annotated[Mapping[str, str], 5] = {}


class PluginsResponse(Message, frozen=True, kw_only=True):
    plugins: Annotated[tuple[Plugin, ...], 1] = ()


class ServerResponse(Message, frozen=True, kw_only=True):
    """Identifies the containerd instance."""

    uuid: Annotated[str, 1] = ""


VERSION = Method("version.v1.Version/Version", Empty, VersionResponse)
DELETE_NAMESPACE = Method("namespaces.v1.Namespaces/Delete", IdRequest, Empty)
PLUGINS = Method("introspection.v1.Introspection/Plugins", PluginsRequest, PluginsResponse)
SERVER = Method("introspection.v1.Introspection/Server", Empty, ServerResponse)


# -- containers and sandboxes --------------------------------------------------------------------------------
class Runtime(Message, frozen=True, kw_only=True):
    """The shim runtime of a container."""

    name: Annotated[str, 1] = ""
    options: Annotated[Any | None, 2] = None


class RuncOptions(Message, frozen=True, kw_only=True):
    """Options for the runc shim."""

    binary_name: Annotated[str, 6] = ""
    root: Annotated[str, 7] = ""


class Timestamp(Message, frozen=True, kw_only=True):
    """google.protobuf.Timestamp: seconds and nanoseconds since the Unix epoch."""

    seconds: Annotated[int, 1] = 0
    nanos: Annotated[int, 2] = 0


class Container(Message, frozen=True, kw_only=True):
    """Container record. The running process is a separate object, called a task."""

    id: Annotated[str, 1] = ""
    labels: Annotated[Mapping[str, str], 2] = {}
    image: Annotated[str, 3] = ""
    runtime: Annotated[Runtime | None, 4] = None
    spec: Annotated[Any | None, 5] = None
    snapshotter: Annotated[str, 6] = ""
    snapshot_key: Annotated[str, 7] = ""
    created_at: Annotated[Timestamp | None, 8] = None
    extensions: Annotated[Mapping[str, Any], 10] = {}
    sandbox: Annotated[str, 11] = ""
    """ID of the task whose shim this container shares."""


class ContainerMessage(Message, frozen=True, kw_only=True):
    """Request or response that carries a single container record."""

    container: Annotated[Container | None, 1] = None


class ListContainersResponse(Message, frozen=True, kw_only=True):
    containers: Annotated[tuple[Container, ...], 1] = ()


class Sandbox(Message, frozen=True, kw_only=True):
    """Sandbox record, which makes containerd retain a task's shim."""

    id: Annotated[str, 1] = ""
    runtime: Annotated[Runtime | None, 2] = None


class CreateSandboxRequest(Message, frozen=True, kw_only=True):
    sandbox: Annotated[Sandbox | None, 1] = None


class ListSandboxesResponse(Message, frozen=True, kw_only=True):
    sandboxes: Annotated[tuple[Sandbox, ...], 1] = ()


GET_CONTAINER = Method("containers.v1.Containers/Get", IdRequest, ContainerMessage)
LIST_CONTAINERS = Method("containers.v1.Containers/List", ListRequest, ListContainersResponse)
CREATE_CONTAINER = Method("containers.v1.Containers/Create", ContainerMessage, Empty)
DELETE_CONTAINER = Method("containers.v1.Containers/Delete", IdRequest, Empty)
LIST_SANDBOXES = Method("sandbox.v1.Store/List", ListRequest, ListSandboxesResponse)
CREATE_SANDBOX = Method("sandbox.v1.Store/Create", CreateSandboxRequest, Empty)
DELETE_SANDBOX = Method("sandbox.v1.Store/Delete", IdRequest, Empty)


# -- tasks ---------------------------------------------------------------------------------------------------
class CreateTaskRequest(Message, frozen=True, kw_only=True):
    """Creates a container's process without starting it."""

    container_id: Annotated[str, 1] = ""
    rootfs: Annotated[tuple[Mount, ...], 3] = ()
    stdin: Annotated[str, 4] = ""
    stdout: Annotated[str, 5] = ""
    stderr: Annotated[str, 6] = ""
    terminal: Annotated[bool, 7] = False


class CreateTaskResponse(Message, frozen=True, kw_only=True):
    """Response to `CREATE_TASK`. The process waits for `START`."""

    pid: Annotated[int, 2] = 0


class ProcessRef(Message, frozen=True, kw_only=True):
    """Identifies a container's main process, or an exec process if `exec_id` is set."""

    container_id: Annotated[str, 1] = ""
    exec_id: Annotated[str, 2] = ""


class StartResponse(Message, frozen=True, kw_only=True):
    pid: Annotated[int, 1] = 0


class TaskProcess(Message, frozen=True, kw_only=True):
    """Status of a container's process."""

    id: Annotated[str, 2] = ""
    pid: Annotated[int, 3] = 0
    status: Annotated[int, 4] = 0
    exit_status: Annotated[int, 9] = 0


UNKNOWN, CREATED, RUNNING, STOPPED, PAUSED, PAUSING = range(6)
"""The values of `TaskProcess.status`."""


class GetTaskResponse(Message, frozen=True, kw_only=True):
    process: Annotated[TaskProcess | None, 1] = None


class ListTasksResponse(Message, frozen=True, kw_only=True):
    tasks: Annotated[tuple[TaskProcess, ...], 1] = ()


class KillRequest(Message, frozen=True, kw_only=True):
    """Sends a signal. With `all`, it goes to every process in the container."""

    container_id: Annotated[str, 1] = ""
    exec_id: Annotated[str, 2] = ""
    signal: Annotated[int, 3] = 0
    all: Annotated[bool, 4] = False


class WaitResponse(Message, frozen=True, kw_only=True):
    """Response to `WAIT`, sent when the process exits."""

    exit_status: Annotated[int, 1] = 0


class ExecProcessRequest(Message, frozen=True, kw_only=True):
    """Creates an additional process in a container."""

    container_id: Annotated[str, 1] = ""
    stdin: Annotated[str, 2] = ""
    stdout: Annotated[str, 3] = ""
    stderr: Annotated[str, 4] = ""
    terminal: Annotated[bool, 5] = False
    spec: Annotated[Any | None, 6] = None
    exec_id: Annotated[str, 7] = ""


class ResizePtyRequest(Message, frozen=True, kw_only=True):
    container_id: Annotated[str, 1] = ""
    exec_id: Annotated[str, 2] = ""
    width: Annotated[int, 3] = 0
    height: Annotated[int, 4] = 0


class CloseIORequest(Message, frozen=True, kw_only=True):
    """Closes a process's stdin."""

    container_id: Annotated[str, 1] = ""
    exec_id: Annotated[str, 2] = ""
    stdin: Annotated[bool, 3] = False


class ProcessInfo(Message, frozen=True, kw_only=True):
    """A process in a container."""

    pid: Annotated[int, 1] = 0


class ListPidsResponse(Message, frozen=True, kw_only=True):
    processes: Annotated[tuple[ProcessInfo, ...], 1] = ()


CREATE_TASK = Method("tasks.v1.Tasks/Create", CreateTaskRequest, CreateTaskResponse)
START = Method("tasks.v1.Tasks/Start", ProcessRef, StartResponse)
GET_TASK = Method("tasks.v1.Tasks/Get", ProcessRef, GetTaskResponse)
LIST_TASKS = Method("tasks.v1.Tasks/List", Empty, ListTasksResponse)
KILL = Method("tasks.v1.Tasks/Kill", KillRequest, Empty)
PAUSE = Method("tasks.v1.Tasks/Pause", IdRequest, Empty)
RESUME = Method("tasks.v1.Tasks/Resume", IdRequest, Empty)
WAIT = Method("tasks.v1.Tasks/Wait", ProcessRef, WaitResponse)
DELETE_TASK = Method("tasks.v1.Tasks/Delete", IdRequest, Empty)
EXEC = Method("tasks.v1.Tasks/Exec", ExecProcessRequest, Empty)
DELETE_PROCESS = Method("tasks.v1.Tasks/DeleteProcess", ProcessRef, Empty)
RESIZE = Method("tasks.v1.Tasks/ResizePty", ResizePtyRequest, Empty)
CLOSE_IO = Method("tasks.v1.Tasks/CloseIO", CloseIORequest, Empty)
LIST_PIDS = Method("tasks.v1.Tasks/ListPids", IdRequest, ListPidsResponse)


# -- events --------------------------------------------------------------------------------------------------
class Envelope(Message, frozen=True, kw_only=True):
    """An event with its topic and namespace."""

    namespace: Annotated[str, 2] = ""
    topic: Annotated[str, 3] = ""
    event: Annotated[Any | None, 4] = None


class PublishRequest(Message, frozen=True, kw_only=True):
    topic: Annotated[str, 1] = ""
    event: Annotated[Any | None, 2] = None


class TaskExit(Message, frozen=True, kw_only=True):
    """Event emitted when a process exits."""

    container_id: Annotated[str, 1] = ""
    id: Annotated[str, 2] = ""
    """The exec ID, or the container ID for the main process."""
    pid: Annotated[int, 3] = 0
    exit_status: Annotated[int, 4] = 0


SUBSCRIBE = Method("events.v1.Events/Subscribe", ListRequest, Envelope)
PUBLISH = Method("events.v1.Events/Publish", PublishRequest, Empty)


# -- snapshots -----------------------------------------------------------------------------------------------
class SnapshotRef(Message, frozen=True, kw_only=True):
    """Identifies a snapshot by key."""

    snapshotter: Annotated[str, 1] = ""
    key: Annotated[str, 2] = ""


class PrepareSnapshotRequest(Message, frozen=True, kw_only=True):
    """Creates a snapshot on top of a parent, for `PREPARE` and `VIEW`."""

    snapshotter: Annotated[str, 1] = ""
    key: Annotated[str, 2] = ""
    parent: Annotated[str, 3] = ""
    labels: Annotated[Mapping[str, str], 4] = {}


class CommitSnapshotRequest(Message, frozen=True, kw_only=True):
    """Commits an active snapshot under a name, so that it can be used as a parent."""

    snapshotter: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""
    key: Annotated[str, 3] = ""
    labels: Annotated[Mapping[str, str], 4] = {}


class MountsResponse(Message, frozen=True, kw_only=True):
    """Response to `PREPARE`, `VIEW` and `MOUNTS`."""

    mounts: Annotated[tuple[Mount, ...], 1] = ()


class ApplyRequest(Message, frozen=True, kw_only=True):
    """Applies a layer to a snapshot's mounts."""

    diff: Annotated[Descriptor | None, 1] = None
    mounts: Annotated[tuple[Mount, ...], 2] = ()


class ApplyResponse(Message, frozen=True, kw_only=True):
    applied: Annotated[Descriptor | None, 1] = None
    """Descriptor of the uncompressed layer."""


class UsageResponse(Message, frozen=True, kw_only=True):
    """Disk usage of a snapshot."""

    size: Annotated[int, 1] = 0


PREPARE = Method("snapshots.v1.Snapshots/Prepare", PrepareSnapshotRequest, MountsResponse)
VIEW = Method("snapshots.v1.Snapshots/View", PrepareSnapshotRequest, MountsResponse)
MOUNTS = Method("snapshots.v1.Snapshots/Mounts", SnapshotRef, MountsResponse)
STAT_SNAPSHOT = Method("snapshots.v1.Snapshots/Stat", SnapshotRef, Empty)
COMMIT = Method("snapshots.v1.Snapshots/Commit", CommitSnapshotRequest, Empty)
REMOVE_SNAPSHOT = Method("snapshots.v1.Snapshots/Remove", SnapshotRef, Empty)
APPLY = Method("diff.v1.Diff/Apply", ApplyRequest, ApplyResponse)
USAGE = Method("snapshots.v1.Snapshots/Usage", SnapshotRef, UsageResponse)


# -- images and content --------------------------------------------------------------------------------------
class Image(Message, frozen=True, kw_only=True):
    """Image record, which maps a name to a target descriptor."""

    name: Annotated[str, 1] = ""
    labels: Annotated[Mapping[str, str], 2] = {}
    target: Annotated[Descriptor | None, 3] = None
    updated_at: Annotated[Timestamp | None, 8] = None


class ImageMessage(Message, frozen=True, kw_only=True):
    """Request or response that carries a single image record."""

    image: Annotated[Image | None, 1] = None


class UpdateImageRequest(Message, frozen=True, kw_only=True):
    """Updates the image fields listed in the mask."""

    image: Annotated[Image | None, 1] = None
    update_mask: Annotated[FieldMask | None, 2] = None


class ListImagesResponse(Message, frozen=True, kw_only=True):
    images: Annotated[tuple[Image, ...], 1] = ()


class DeleteImageRequest(Message, frozen=True, kw_only=True):
    """Deletes an image record. With `sync`, waits for garbage collection."""

    name: Annotated[str, 1] = ""
    sync: Annotated[bool, 2] = False


class ContentInfo(Message, frozen=True, kw_only=True):
    """Blob metadata. Labels can protect other content from garbage collection."""

    digest: Annotated[str, 1] = ""
    size: Annotated[int, 2] = 0
    labels: Annotated[Mapping[str, str], 5] = {}


class ContentInfoResponse(Message, frozen=True, kw_only=True):
    info: Annotated[ContentInfo | None, 1] = None


class UpdateContentRequest(Message, frozen=True, kw_only=True):
    """Updates the blob metadata fields listed in the mask."""

    info: Annotated[ContentInfo | None, 1] = None
    update_mask: Annotated[FieldMask | None, 2] = None


class DigestRequest(Message, frozen=True, kw_only=True):
    """Identifies a blob by digest."""

    digest: Annotated[str, 1] = ""


class ReadContentResponse(Message, frozen=True, kw_only=True):
    """One chunk of a blob."""

    data: Annotated[bytes, 2] = b""


class WriteContentRequest(Message, frozen=True, kw_only=True):
    """One message of a streaming content write."""

    action: Annotated[int, 1] = 0
    ref: Annotated[str, 2] = ""
    total: Annotated[int, 3] = 0
    expected: Annotated[str, 4] = ""
    offset: Annotated[int, 5] = 0
    data: Annotated[bytes, 6] = b""
    labels: Annotated[Mapping[str, str], 7] = {}


WRITE, COMMIT_CONTENT = 1, 2
"""The values of `WriteContentRequest.action`."""


class WriteContentResponse(Message, frozen=True, kw_only=True):
    """Acknowledges each write request."""

    offset: Annotated[int, 4] = 0


class Lease(Message, frozen=True, kw_only=True):
    """Protects the objects created under it from garbage collection."""

    id: Annotated[str, 1] = ""
    labels: Annotated[Mapping[str, str], 3] = {}


class ListLeasesResponse(Message, frozen=True, kw_only=True):
    leases: Annotated[tuple[Lease, ...], 1] = ()


class DeleteLeaseRequest(Message, frozen=True, kw_only=True):
    """Deletes a lease, making its objects eligible for garbage collection."""

    id: Annotated[str, 1] = ""
    sync: Annotated[bool, 2] = False
    """Wait for garbage collection before responding."""


GET_IMAGE = Method("images.v1.Images/Get", IdRequest, ImageMessage)
LIST_IMAGES = Method("images.v1.Images/List", ListRequest, ListImagesResponse)
CREATE_IMAGE = Method("images.v1.Images/Create", ImageMessage, ImageMessage)
UPDATE_IMAGE = Method("images.v1.Images/Update", UpdateImageRequest, ImageMessage)
DELETE_IMAGE = Method("images.v1.Images/Delete", DeleteImageRequest, Empty)
CONTENT_INFO = Method("content.v1.Content/Info", DigestRequest, ContentInfoResponse)
UPDATE_CONTENT = Method("content.v1.Content/Update", UpdateContentRequest, ContentInfoResponse)
CREATE_LEASE = Method("leases.v1.Leases/Create", Lease, Empty)
LIST_LEASES = Method("leases.v1.Leases/List", ListRequest, ListLeasesResponse)
DELETE_LEASE = Method("leases.v1.Leases/Delete", DeleteLeaseRequest, Empty)
WRITE_CONTENT = Method("content.v1.Content/Write", WriteContentRequest, WriteContentResponse)
READ_CONTENT = Method("content.v1.Content/Read", DigestRequest, ReadContentResponse)


# -- transfer service ----------------------------------------------------------------------------------------
class TransferOptions(Message, frozen=True, kw_only=True):
    """Names the stream that receives progress updates."""

    progress_stream: Annotated[str, 1] = ""


class TransferRequest(Message, frozen=True, kw_only=True):
    """Copies images from a source to a destination."""

    source: Annotated[Any | None, 1] = None
    destination: Annotated[Any | None, 2] = None
    options: Annotated[TransferOptions | None, 3] = None


class StreamInit(Message, frozen=True, kw_only=True):
    """First message of a stream. It registers the ID that a transfer refers to."""

    id: Annotated[str, 1] = ""


class RegistryResolver(Message, frozen=True, kw_only=True):
    """Registry connection settings. Credentials are requested over `auth_stream`."""

    auth_stream: Annotated[str, 1] = ""
    headers: Annotated[Mapping[str, str], 2] = {}
    host_dir: Annotated[str, 3] = ""
    default_scheme: Annotated[str, 4] = ""


class OCIRegistry(Message, frozen=True, kw_only=True):
    """An image in a registry, as a transfer source."""

    reference: Annotated[str, 1] = ""
    resolver: Annotated[RegistryResolver | None, 2] = None


class AuthRequest(Message, frozen=True, kw_only=True):
    """containerd's request for a host's credentials."""

    host: Annotated[str, 1] = ""
    reference: Annotated[str, 2] = ""


class AuthResponse(Message, frozen=True, kw_only=True):
    """Registry credentials. An empty secret means anonymous access."""

    type: Annotated[int, 1] = 0
    secret: Annotated[str, 2] = ""
    username: Annotated[str, 3] = ""


class UnpackConfiguration(Message, frozen=True, kw_only=True):
    """Selects the platform and snapshotter for unpacking."""

    platform: Annotated[Platform | None, 1] = None
    snapshotter: Annotated[str, 2] = ""


class ExtraReference(Message, frozen=True, kw_only=True):
    """Additional name for imported images, needed for untagged ones."""

    name: Annotated[str, 1] = ""
    is_prefix: Annotated[bool, 2] = False
    allow_overwrite: Annotated[bool, 3] = False
    add_digest: Annotated[bool, 4] = False
    skip_named: Annotated[bool, 5] = False


class ImageStoreDestination(Message, frozen=True, kw_only=True):
    """containerd's image store, as a transfer destination."""

    name: Annotated[str, 1] = ""
    labels: Annotated[Mapping[str, str], 2] = {}
    platforms: Annotated[tuple[Platform, ...], 3] = ()
    extra_references: Annotated[tuple[ExtraReference, ...], 6] = ()
    unpacks: Annotated[tuple[UnpackConfiguration, ...], 10] = ()


class ImportStream(Message, frozen=True, kw_only=True):
    """A streamed archive, as a transfer source."""

    stream: Annotated[str, 1] = ""


class Data(Message, frozen=True, kw_only=True):
    """One chunk of a streamed archive."""

    data: Annotated[bytes, 1] = b""


class WindowUpdate(Message, frozen=True, kw_only=True):
    """Flow control message that grants additional bytes to the sender."""

    update: Annotated[int, 1] = 0


class Progress(Message, frozen=True, kw_only=True):
    """Progress update for a transfer."""

    event: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""
    done: Annotated[int, 4] = 0
    total: Annotated[int, 5] = 0


TRANSFER = Method("transfer.v1.Transfer/Transfer", TransferRequest, Empty)
STREAM = Method("streaming.v1.Streaming/Stream", Any, Any)
