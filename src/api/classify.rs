//! Classifies the requests of all protocols for admission control.

use axum::{extract::Request, http::Method};

use super::{
    etcd::{Duration, Method as Call},
    gateway,
    http::{has_option, is_for_operators, lasts},
};

/// Streaming calls whose responses are the requested data. Other streams send events as they
/// happen.
const DATA_STREAMS: [&str; 2] =
    ["/etcdserverpb.KV/RangeStream", "/etcdserverpb.Maintenance/Snapshot"];

/// Kind of a request, which decides the limit that it counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Ordinary,
    /// Request of an operator, which must get in when clients have filled the rest.
    Operator,
    /// Request that lasts as long as its client likes, and so must not take a slot from requests
    /// that end by themselves.
    Lasting {
        /// Whether the stream sends events as they happen, and may be left unread.
        tells: bool,
    },
}

/// Properties of a plain (non-gRPC) request that the gate needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Plain {
    pub(super) kind: Kind,
    pub(super) method: &'static str,
    pub(super) is_head: bool,
    pub(super) is_for_gateway: bool,
}

impl Plain {
    pub(super) fn of(request: &Request) -> Self {
        Self {
            kind: kind(request),
            method: method_label(request.method()),
            is_head: request.method() == Method::HEAD,
            is_for_gateway: gateway::is_for(request),
        }
    }
}

/// Returns the kind of a gRPC call.
pub(super) fn kind_of_call(call: Call) -> Kind {
    match call.duration {
        Duration::Brief => Kind::Ordinary,
        Duration::Waiting => Kind::Lasting { tells: false },
        Duration::Stream => Kind::Lasting { tells: !DATA_STREAMS.contains(&call.path) },
    }
}

/// Returns the kind of a plain request.
fn kind(request: &Request) -> Kind {
    if let Some(route) = gateway::Route::of(request)
        && let lasting @ Kind::Lasting { .. } = kind_of_call(Call::at(route.method))
    {
        return lasting;
    }
    if lasts(request) {
        return Kind::Lasting { tells: has_option(request, b"watch") };
    }
    if is_for_operators(request.uri().path()) { Kind::Operator } else { Kind::Ordinary }
}

/// Returns the metrics label of a method. Clients can invent methods, but the number of labels must
/// stay small.
fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::PUT => "PUT",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_events_differ_from_streams_of_data() {
        for (path, tells) in [
            ("/etcdserverpb.Watch/Watch", true),
            ("/etcdserverpb.Lease/LeaseKeepAlive", true),
            ("/etcdserverpb.KV/RangeStream", false),
            ("/v3lockpb.Lock/Lock", false),
        ] {
            assert_eq!(kind_of_call(Call::at(path)), Kind::Lasting { tells }, "{path}");
        }
        for path in DATA_STREAMS {
            assert_eq!(Call::at(path).path, path);
        }
    }

    #[test]
    fn unknown_methods_share_a_metrics_label() {
        assert_eq!(method_label(&Method::from_bytes(b"BREW").expect("a token")), "other");
        assert_eq!(method_label(&Method::PUT), "PUT");
    }
}
