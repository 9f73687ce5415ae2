//! Server that acknowledges writes without storing them. It shows the upper bound on throughput for
//! a server built on these libraries. `metastore bench put` measures it like any other server, over
//! each `--api`.

use std::{env, io};

use axum::{
    Router,
    extract::Request,
    http::{Response, StatusCode},
    routing::{post, put},
};
use metastore_proto::etcdserverpb::{PutRequest, PutResponse, ResponseHeader};
use tokio::net::TcpListener;
use tonic::{body::Body, server::Grpc};
use tonic_prost::ProstCodec;
use tower::service_fn;

const ADDRESS: &str = "127.0.0.1:12380";

/// Handles etcd's `Put` as a service generated from etcd's definitions does.
async fn put_over_grpc(request: Request) -> Response<Body> {
    let written = service_fn(|_: tonic::Request<PutRequest>| async {
        let header = Some(ResponseHeader { revision: 1, ..ResponseHeader::default() });
        Ok(tonic::Response::new(PutResponse { header, prev_kv: None }))
    });
    Grpc::new(ProstCodec::default()).unary(written, request).await
}

#[tokio::main]
async fn main() -> io::Result<()> {
    let address = env::args().nth(1).unwrap_or_else(|| ADDRESS.to_owned());
    let listener = TcpListener::bind(&address).await?;
    eprintln!("acknowledges puts on http://{address}, and stores nothing");
    // The benchmark client requires the revision.
    let written = || async { (StatusCode::NO_CONTENT, [("x-metastore-revision", "1")]) };
    let app = Router::new()
        .route("/etcdserverpb.KV/Put", post(put_over_grpc))
        .route("/{*key}", put(written));
    axum::serve(listener, app).await
}
