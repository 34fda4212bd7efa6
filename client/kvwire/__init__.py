"""An implementation of gRPC over HTTP/2 on asyncio, with the interfaces of `grpc.aio`.

The entry points are `server`, `insecure_channel` and `secure_channel`. Messages, metadata, deadlines, status
codes and cancellation behave as in grpcio. docs/protocols/wire.md lists the unsupported features. This
package does not depend on kvnode.
"""

from kvwire.client.blocking import BlockingChannel
from kvwire.client.call import StreamStreamCall
from kvwire.client.channel import insecure_channel, secure_channel
from kvwire.core.credentials import ServerCredentials, ssl_channel_credentials, ssl_server_credentials
from kvwire.server.call import ServerCall
from kvwire.server.responses import trailers
from kvwire.server.server import Server, server
from kvwire.server.servicer_context import ServicerContext

__all__ = [
    "BlockingChannel",
    "Server",
    "ServerCall",
    "ServerCredentials",
    "ServicerContext",
    "StreamStreamCall",
    "insecure_channel",
    "secure_channel",
    "server",
    "ssl_channel_credentials",
    "ssl_server_credentials",
    "trailers",
]
