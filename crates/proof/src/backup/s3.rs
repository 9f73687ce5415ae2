//! SeaweedFS as an S3 server on the loopback address.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::Child,
    time::Duration,
};

use metastore_harness::{Endpoint, clean_command, free_port, spawn};
use reqwest::Method;
use serde_json::json;
use tempfile::TempDir;

use crate::{Failure, Result, process::eventually, report::During as _};

/// Place of the archive.
pub(super) const URL: &str = "s3://backups/of/metastore";

const ACCESS_KEY: &str = "tester";
const SECRET_KEY: &str = "not-a-secret";

/// The parts of SeaweedFS. Each has a port for HTTP and one for gRPC.
const PARTS: [&str; 4] = ["master", "volume", "filer", "s3"];

/// Returns the variables of a client. With credentials, it never asks a cloud's metadata service.
pub(super) fn variables(server: SocketAddr) -> [(&'static str, String); 3] {
    [
        ("AWS_ENDPOINT_URL", format!("http://{server}")),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
    ]
}

/// Running server. Dropping it kills the process, and deletes its data.
pub(super) struct S3Server {
    process: Child,
    /// The ports of each of the [`PARTS`].
    ports: Vec<[u16; 2]>,
    dir: TempDir,
}

impl S3Server {
    /// Starts a server with the bucket of [`URL`].
    pub async fn start(weed: &Path) -> Result<Self> {
        if clean_command(weed).arg("version").output().is_err() {
            return Err(Failure::not_run("SeaweedFS is not installed; run `make clients`"));
        }
        let dir = TempDir::with_prefix("metastore-s3-").during("make a directory")?;
        let credentials = json!([{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]);
        let identity = json!({"name": "tester", "credentials": credentials, "actions": ["Admin"]});
        fs::write(dir.path().join("s3.json"), json!({"identities": [identity]}).to_string())?;
        let mut command = clean_command(weed);
        command.current_dir(dir.path()).stderr(File::create(dir.path().join("log"))?);
        command.stdout(File::create(dir.path().join("output"))?);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3"]);
        command.args(["-s3.config=s3.json", "-s3.port.iceberg=0", "-master.telemetry=false"]);
        command.args(["-master.volumeSizeLimitMB=1024", "-volume.max=64"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        let mut ports = Vec::new();
        for part in PARTS {
            let [http, grpc] = [free_port()?, free_port()?];
            command.args([format!("-{part}.port={http}"), format!("-{part}.port.grpc={grpc}")]);
            ports.push([http, grpc]);
        }
        let server = Self { process: spawn(command).during("start SeaweedFS")?, ports, dir };
        let log = |_: &_| {
            eprintln!("{}", fs::read_to_string(server.dir.path().join("log")).unwrap_or_default())
        };
        server.make_bucket().await.inspect_err(log)?;
        Ok(server)
    }

    async fn make_bucket(&self) -> Result<()> {
        let timeout = Duration::from_secs(30);
        let filer = Endpoint::new(0, self.address_of("filer"), timeout)?;
        // The first object of a bucket waits for its volumes.
        let write = async || {
            let reply =
                filer.request(Method::PUT, "/buckets/backups/other", "x".repeat(4096)).await;
            reply.ok().filter(|reply| reply.status == 201)
        };
        eventually("a bucket", write).await?;
        let s3 = Endpoint::new(0, self.address(), timeout)?;
        eventually("the S3 port", async || s3.request(Method::GET, "/", "").await.ok())
            .await
            .map(drop)
    }

    fn address_of(&self, part: &str) -> SocketAddr {
        let ports = PARTS.iter().zip(&self.ports).find(|(name, _)| **name == part);
        (Ipv4Addr::LOCALHOST, ports.map_or(0, |(_, [http, _])| *http)).into()
    }

    /// Returns the address of the S3 API.
    pub fn address(&self) -> SocketAddr {
        self.address_of("s3")
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _has_ended = self.process.kill().and_then(|()| self.process.wait());
        // No option moves these sockets.
        for (part, [_, grpc]) in PARTS.iter().zip(&self.ports) {
            let _is_gone = fs::remove_file(format!("/tmp/seaweedfs-{part}-grpc-{grpc}.sock"));
        }
    }
}
