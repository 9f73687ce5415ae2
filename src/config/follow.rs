//! Settings of a member of a standby.

use std::{sync::Arc, time::Duration};

use metastore_client::{Access, Client, Endpoint, Login, Tls, TlsFiles};

/// Time that a member of the source gets to answer a request.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of `--follow`.
#[derive(Debug, Clone)]
pub struct Follow {
    /// Client URLs of the source's members. Never empty.
    pub urls: Vec<String>,
    /// Certificates for the source.
    pub tls: TlsFiles,
    /// User at the source.
    pub login: Option<Arc<Login>>,
    /// Interval between comparisons of the hashes; zero = only for a promotion.
    pub check_interval: Duration,
}

impl Follow {
    /// Returns a client for each member of the source, without connecting. Reads the certificates
    /// anew, because they may have been renewed.
    ///
    /// # Errors
    /// When a URL or a file cannot be used.
    pub fn clients(&self) -> Result<Vec<Client>, String> {
        let has_files = self.tls.cacert.is_some() || self.tls.cert.is_some();
        let speaks_tls = self.urls.iter().any(|url| Endpoint::needs_tls(url, has_files));
        let tls = speaks_tls.then(|| Tls::read(&self.tls)).transpose().map_err(|it| it.what)?;
        let access = Access { tls, login: self.login.clone() };
        Ok(Client::new(&self.urls, access, SOURCE_TIMEOUT).map_err(|it| it.what)?.each())
    }
}
