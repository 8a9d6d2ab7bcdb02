"""Stops reading a silent stream. `request-timeout` could do that too, but it would also fail a response whose headers are late."""

import schemathesis


def limit_silence(response, **_):
    if response.headers.get("Content-Type", "").startswith("text/event-stream"):
        # Without new events, their stream sends nothing.
        response.raw.connection.sock.settimeout(0.3 if "/events/stream" in response.url else 10)


@schemathesis.hook
def before_call(context, case, kwargs):
    kwargs["hooks"] = {"response": limit_silence}
