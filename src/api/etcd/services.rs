//! Routes gRPC calls to all services except KV.

use tonic::{codec::CompressionEncoding, service::Routes};

use super::{Etcd, watch::WatchServer};
use crate::proto::{
    FILE_DESCRIPTOR_SET,
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, lease_server::LeaseServer,
        maintenance_server::MaintenanceServer,
    },
    grpc::health::v1::health_server::HealthServer,
    history_server::HistoryServer,
    standby_server::StandbyServer,
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};

/// Bytes by which a request may exceed the limit on requests before it is rejected unread. They
/// allow for the messages around the content, as in etcd.
const REQUEST_OVERHEAD_BYTES: u64 = 512 << 10;

/// Maximum size in bytes of a request to a service that takes no values.
const SMALL_REQUEST_BYTES: usize = 64 << 10;

/// Panic message if the embedded descriptors are invalid. Reflection relies on them, and a test
/// builds them.
const DESCRIPTORS: &str = "the messages are described as they were compiled";

/// Creates a service with a limit on the size of requests. Requests may be compressed. Responses
/// are not, because compressing them costs more than it saves.
macro_rules! bounded {
    ($server:ident, $etcd:expr, $most:expr) => {
        $server::new($etcd.clone())
            .max_decoding_message_size($most)
            .accept_compressed(CompressionEncoding::Gzip)
    };
}

/// Returns the maximum size of a message that is read, in bytes.
pub(super) fn max_message_bytes(etcd: &Etcd) -> usize {
    let request_bytes = etcd.shared.limits.max_request_bytes.saturating_add(REQUEST_OVERHEAD_BYTES);
    usize::try_from(request_bytes).unwrap_or(usize::MAX)
}

/// Returns the routes of the services, which read messages of at most `most` bytes.
pub(super) fn routes(etcd: &Etcd, most: usize) -> Routes {
    Routes::new(WatchServer { etcd: etcd.clone(), max_request_bytes: most })
        .add_service(bounded!(LeaseServer, etcd, SMALL_REQUEST_BYTES))
        .add_service(bounded!(LockServer, etcd, most))
        .add_service(bounded!(ElectionServer, etcd, most))
        .add_service(bounded!(AuthServer, etcd, SMALL_REQUEST_BYTES))
        .add_service(bounded!(ClusterServer, etcd, SMALL_REQUEST_BYTES))
        .add_service(bounded!(MaintenanceServer, etcd, SMALL_REQUEST_BYTES))
        .add_service(bounded!(HistoryServer, etcd, SMALL_REQUEST_BYTES))
        .add_service(bounded!(StandbyServer, etcd, SMALL_REQUEST_BYTES))
        .add_service(bounded!(HealthServer, etcd, SMALL_REQUEST_BYTES))
        .add_service(
            reflection()
                .build_v1()
                .expect(DESCRIPTORS)
                .max_decoding_message_size(SMALL_REQUEST_BYTES),
        )
        .add_service(
            reflection()
                .build_v1alpha()
                .expect(DESCRIPTORS)
                .max_decoding_message_size(SMALL_REQUEST_BYTES),
        )
        .prepare()
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
}
