//! gRPC's health service. This member is reported as serving while it knows a leader, unless the
//! CORRUPT alarm names it, it is still joining, or it is in doubt. Started as etcd, it needs no
//! leader, because it still answers serializable reads.

use std::{pin::Pin, time::Duration};

use futures_util::{Stream, stream};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::Etcd;
use crate::proto::grpc::health::v1::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_server::Health,
};

/// Interval at which a watch looks for a new status, which has too many causes to wait for each.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Services whose health can be requested by name. The empty name stands for the whole server.
const SERVICES: [&str; 8] = [
    "",
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "v3lockpb.Lock",
    "v3electionpb.Election",
];

impl Etcd {
    fn health(&self, service: &str) -> ServingStatus {
        let handle = self.handle();
        let leadership = handle.leadership();
        let is_led = self.is_started_as_etcd() || leadership.leader_id != 0;
        let is_out = handle.is_marked_corrupt()
            || handle.is_joining()
            || handle.is_in_doubt()
            || leadership.removed;
        if !SERVICES.contains(&service) {
            ServingStatus::ServiceUnknown
        } else if is_led && !is_out {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for Etcd {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.health(&request.into_inner().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(answer(status))),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let states = stream::unfold((self.clone(), None), move |(etcd, told)| {
            let service = service.clone();
            async move {
                loop {
                    let status = etcd.health(&service);
                    if told != Some(status) {
                        return Some((Ok(answer(status)), (etcd, Some(status))));
                    }
                    if timeout(WATCH_INTERVAL, etcd.handle().until_closing()).await.is_ok() {
                        return None;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(states)))
    }
}
