//! Signed tokens (JSON Web Tokens, RFC 7519), with the claims of etcd.
//!
//! All members need the same keys. A token cannot be withdrawn, but every change of users or roles
//! makes it stale for access to keys, because it contains the auth revision. A restore or a force can
//! lower that revision, so a token also contains a fingerprint of the user's password hash.

use std::{
    fmt, fs,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair, UnparsedPublicKey},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer, pem::PemObject as _,
};
use serde::{Deserialize, Serialize};
use serde_json::Number;
use sha2::{Digest as _, Sha256};

use crate::{config::JwtOptions, error::Fatal};

/// Claims of a token, as in etcd (`server/auth/jwt.go`).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Claims {
    /// Name of the user.
    pub username: String,
    /// Auth revision at which the user logged in.
    pub revision: u64,
    /// Expiry as Unix time. Tokens that were made elsewhere may have none, and never expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exp: Option<Number>,
    /// Unix time before which the token is not valid. Both times may have a fraction (RFC 7519,
    /// section 2).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nbf: Option<Number>,
    /// Fingerprint of the password hash at the login. Tokens of etcd and of earlier versions have none.
    #[serde(default, rename = "metastore_login", skip_serializing_if = "Option::is_none")]
    fingerprint: Option<String>,
}

impl Claims {
    /// Returns whether nothing shows that the user had another password hash at the login.
    pub(super) fn fits(&self, password_hash: Option<&[u8]>) -> bool {
        self.fingerprint.is_none() || self.fingerprint == password_hash.map(fingerprint)
    }
}

/// Returns the fingerprint of a bcrypt hash. It is of no use for guessing the password, because the
/// holder of a token does not know the 128 bits of salt in that hash.
fn fingerprint(password_hash: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(&Sha256::digest(password_hash)[..12])
}

#[derive(Serialize, Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    typ: Option<String>,
}

/// Signature algorithms. ECDSA signatures have a fixed length here (RFC 7518, section 3.4).
struct Method {
    name: &'static str,
    kind: KeyKind,
}

#[derive(Clone, Copy)]
enum KeyKind {
    Hmac(hmac::Algorithm),
    Rsa(&'static signature::RsaSignatureEncoding, &'static signature::RsaParameters),
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
    ),
    Ed25519,
}

const fn method(name: &'static str, kind: KeyKind) -> Method {
    Method { name, kind }
}

const METHODS: &[Method] = &{
    use signature as s;
    [
        method("HS256", KeyKind::Hmac(hmac::HMAC_SHA256)),
        method("HS384", KeyKind::Hmac(hmac::HMAC_SHA384)),
        method("HS512", KeyKind::Hmac(hmac::HMAC_SHA512)),
        method("RS256", KeyKind::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256)),
        method("RS384", KeyKind::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384)),
        method("RS512", KeyKind::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512)),
        method("PS256", KeyKind::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256)),
        method("PS384", KeyKind::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384)),
        method("PS512", KeyKind::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512)),
        method(
            "ES256",
            KeyKind::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED),
        ),
        method(
            "ES384",
            KeyKind::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED),
        ),
        method(
            "ES512",
            KeyKind::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING, &s::ECDSA_P521_SHA512_FIXED),
        ),
        method("EdDSA", KeyKind::Ed25519),
    ]
};

/// Key that signs tokens.
enum Signer {
    Hmac(hmac::Key),
    Rsa(RsaKeyPair, &'static signature::RsaSignatureEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

/// Key that verifies tokens.
enum Verifier {
    Hmac(hmac::Key),
    Public(UnparsedPublicKey<Vec<u8>>),
}

/// Makes and verifies signed tokens.
pub(super) struct Jwt {
    method: &'static str,
    /// `None` if this member can only verify.
    signer: Option<Signer>,
    verifier: Verifier,
    ttl: Duration,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Without the keys.
        f.debug_struct("Jwt").field("method", &self.method).finish_non_exhaustive()
    }
}

/// Error: this member has no key to sign with.
#[derive(Debug)]
pub(super) struct VerifyOnly;

impl Jwt {
    /// Reads the keys.
    ///
    /// # Errors
    /// When a file cannot be read or holds no key for the algorithm.
    pub(super) fn new(options: &JwtOptions) -> Result<Self, Fatal> {
        let named = METHODS.iter().find(|it| it.name.eq_ignore_ascii_case(&options.method));
        let Some(Method { name, kind }) = named else {
            let names: Vec<_> = METHODS.iter().map(|method| method.name).collect();
            return Err(Fatal::new(
                format!("sign-method={} in --auth-token is unknown", options.method.escape_debug()),
                format!("use one of {}", names.join(", ")),
            ));
        };
        let signer = match options.private_key.as_deref() {
            Some(path) => Some(signer(*kind, path, &read(path)?)?),
            None => None,
        };
        let verifier = match (&options.public_key, &signer) {
            (_, Some(Signer::Hmac(key))) => Verifier::Hmac(key.clone()),
            (Some(path), _) => verifier(*kind, path)?,
            (None, Some(signer)) => Verifier::Public(public_key(*kind, signer)),
            (None, None) => {
                return Err(Fatal::new("--auth-token names no key", "add priv-key=FILE"));
            }
        };
        // With a short lifetime, the check's token could expire before it is verified.
        let jwt = Self { method: name, signer, verifier, ttl: Duration::from_hours(1) };
        jwt.check_pair()?;
        Ok(Self { ttl: options.ttl, ..jwt })
    }

    /// Refuses two keys that do not belong together.
    fn check_pair(&self) -> Result<(), Fatal> {
        match self.sign("", 0, b"") {
            Ok(token) if self.verify(&token).is_none() => Err(Fatal::new(
                "priv-key and pub-key in --auth-token do not belong together",
                "name two files of one pair, or leave out pub-key",
            )),
            _ => Ok(()),
        }
    }

    /// Returns a token for a user.
    pub(super) fn sign(
        &self,
        username: &str,
        revision: u64,
        password_hash: &[u8],
    ) -> Result<String, VerifyOnly> {
        let signer = self.signer.as_ref().ok_or(VerifyOnly)?;
        let exp = Some(now().as_secs().saturating_add(self.ttl.as_secs().max(1)).into());
        let fingerprint = Some(fingerprint(password_hash));
        let claims =
            Claims { username: username.to_owned(), revision, exp, nbf: None, fingerprint };
        let header = Header { alg: self.method.to_owned(), typ: Some("JWT".to_owned()) };
        let text = format!("{}.{}", encode(&header), encode(&claims));
        let signature = signer.sign(text.as_bytes()).ok_or(VerifyOnly)?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the claims of a token, or `None` if it is not valid.
    pub(super) fn verify(&self, token: &str) -> Option<Claims> {
        let (text, signature) = token.rsplit_once('.')?;
        let (header, claims) = text.split_once('.')?;
        let header: Header = decode(header)?;
        // Only this algorithm: the token itself must not choose how it is verified.
        if header.alg != self.method {
            return None;
        }
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, text.as_bytes(), &signature).ok()?,
            Verifier::Public(key) => key.verify(text.as_bytes(), &signature).ok()?,
        }
        let claims: Claims = decode(claims)?;
        let has_passed = |time: &Number| time.as_f64() <= Some(now().as_secs_f64());
        let has_begun = claims.nbf.as_ref().is_none_or(has_passed) || mutant!(IgnoreNotBefore);
        (has_begun && !claims.exp.as_ref().is_some_and(has_passed)).then_some(claims)
    }
}

impl Signer {
    fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Hmac(key) => Some(hmac::sign(key, text).as_ref().to_vec()),
            Self::Rsa(key, encoding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*encoding, &random, text, &mut signature).ok()?;
                Some(signature)
            }
            Self::Ecdsa(key) => Some(key.sign(&random, text).ok()?.as_ref().to_vec()),
            Self::Ed25519(key) => Some(key.sign(text).as_ref().to_vec()),
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Fatal> {
    fs::read(path).map_err(|cause| {
        let what = format!("cannot read {} in --auth-token: {cause}", path.display());
        Fatal::new(what, "name a file that this user can read")
    })
}

fn unfit(path: &Path, kind: &str) -> Fatal {
    Fatal::new(
        format!("{} in --auth-token holds no {kind} key for its sign-method", path.display()),
        "name a PEM file with an unencrypted key of that kind",
    )
}

fn signer(kind: KeyKind, path: &Path, pem: &[u8]) -> Result<Signer, Fatal> {
    if let KeyKind::Hmac(algorithm) = kind {
        if pem.trim_ascii().is_empty() {
            let what = format!("{} in --auth-token is empty", path.display());
            return Err(Fatal::new(what, "write a secret of at least 32 random bytes into it"));
        }
        // As in etcd, all bytes of the file are the secret.
        return Ok(Signer::Hmac(hmac::Key::new(algorithm, pem)));
    }
    let unfit = || unfit(path, "private");
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| unfit())?;
    let (der, is_pkcs8) = (key.secret_der(), matches!(key, PrivateKeyDer::Pkcs8(_)));
    match kind {
        KeyKind::Rsa(encoding, _) => {
            let pair =
                if is_pkcs8 { RsaKeyPair::from_pkcs8(der) } else { RsaKeyPair::from_der(der) };
            pair.map(|pair| Signer::Rsa(pair, encoding)).map_err(|_| unfit())
        }
        KeyKind::Ecdsa(signing, _) => EcdsaKeyPair::from_private_key_der(signing, der)
            .or_else(|_| EcdsaKeyPair::from_pkcs8(signing, der))
            .map(Signer::Ecdsa)
            .map_err(|_| unfit()),
        KeyKind::Ed25519 => Ed25519KeyPair::from_pkcs8_maybe_unchecked(der)
            .map(Signer::Ed25519)
            .map_err(|_| unfit()),
        KeyKind::Hmac(_) => Err(unfit()),
    }
}

fn verifier(kind: KeyKind, path: &Path) -> Result<Verifier, Fatal> {
    let pem = read(path)?;
    if let KeyKind::Hmac(_) = kind {
        // Everybody could sign tokens with a secret that is public.
        let what = "the sign-method in --auth-token has no public key";
        return Err(Fatal::new(what, "name the file with the secret as priv-key"));
    }
    let key = SubjectPublicKeyInfoDer::from_pem_slice(&pem).ok().map(|key| key.to_vec());
    let key = key.or_else(|| certified_key(&pem)).ok_or_else(|| unfit(path, "public"))?;
    Ok(Verifier::Public(unparsed(kind, key)))
}

/// Returns the public key in a certificate. As in etcd, its issuer and its dates do not matter.
fn certified_key(pem: &[u8]) -> Option<Vec<u8>> {
    let der = CertificateDer::from_pem_slice(pem).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    Some(certificate.public_key().raw.to_vec())
}

fn public_key(kind: KeyKind, signer: &Signer) -> UnparsedPublicKey<Vec<u8>> {
    let key = match signer {
        Signer::Rsa(key, _) => key.public_key().as_ref().to_vec(),
        Signer::Ecdsa(key) => key.public_key().as_ref().to_vec(),
        Signer::Ed25519(key) => key.public_key().as_ref().to_vec(),
        Signer::Hmac(_) => Vec::new(),
    };
    unparsed(kind, key)
}

fn unparsed(kind: KeyKind, key: Vec<u8>) -> UnparsedPublicKey<Vec<u8>> {
    let algorithm: &'static dyn signature::VerificationAlgorithm = match kind {
        KeyKind::Rsa(_, algorithm) => algorithm,
        KeyKind::Ecdsa(_, algorithm) => algorithm,
        KeyKind::Ed25519 | KeyKind::Hmac(_) => &signature::ED25519,
    };
    UnparsedPublicKey::new(algorithm, key)
}

fn encode(part: &impl Serialize) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(part).unwrap_or_default())
}

fn decode<T: for<'de> Deserialize<'de>>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    struct Files(tempfile::TempDir);

    impl Files {
        fn new() -> Self {
            Self(tempfile::tempdir().expect("a directory"))
        }

        fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
            let path = self.0.path().join(name);
            fs::write(&path, content).expect("write a file");
            path
        }

        /// Writes a new pair of keys for an algorithm.
        fn pair(
            &self,
            algorithm: &'static rcgen::SignatureAlgorithm,
            name: &str,
        ) -> (PathBuf, PathBuf) {
            let pair = rcgen::KeyPair::generate_for(algorithm).expect("a pair of keys");
            let private = self.write(&format!("{name}.key"), pair.serialize_pem());
            (private, self.write(&format!("{name}.pub"), pair.public_key_pem()))
        }
    }

    fn options(method: &str, private: Option<PathBuf>, public: Option<PathBuf>) -> JwtOptions {
        let (method, ttl) = (method.to_owned(), Duration::from_secs(60));
        JwtOptions { method, private_key: private, public_key: public, ttl }
    }

    #[test]
    fn tokens_of_every_kind_are_verified_with_the_public_key() {
        let files = Files::new();
        for (method, algorithm) in [
            ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
            ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
            ("ES512", &rcgen::PKCS_ECDSA_P521_SHA512),
            ("EdDSA", &rcgen::PKCS_ED25519),
            ("RS256", &rcgen::PKCS_RSA_SHA256),
            ("PS512", &rcgen::PKCS_RSA_SHA256),
        ] {
            let (private, public) = files.pair(algorithm, method);
            let signer = Jwt::new(&options(method, Some(private), None)).expect("a pair");
            let verifier = Jwt::new(&options(method, None, Some(public))).expect("a key");
            let token = signer.sign("ann", 7, b"").expect("it can sign");
            let claims = verifier.verify(&token).expect("a valid token");
            assert_eq!((claims.username.as_str(), claims.revision), ("ann", 7), "{method}");
            assert!(verifier.sign("ann", 7, b"").is_err());
            let (text, signature) = token.rsplit_once('.').expect("three parts");
            assert!(verifier.verify(&format!("{text}x.{signature}")).is_none());
        }
    }

    #[test]
    fn the_token_does_not_choose_its_algorithm() {
        let files = Files::new();
        let secret = files.write("secret", "secret\n");
        let jwt = Jwt::new(&options("HS256", Some(secret.clone()), None)).expect("a secret");
        assert!(jwt.verify(&jwt.sign("ann", 1, b"").expect("it can sign")).is_some());
        let other = Jwt::new(&options("HS512", Some(secret), None)).expect("a secret");
        assert!(jwt.verify(&other.sign("ann", 1, b"").expect("it can sign")).is_none());
        let none = format!("{}.{}.", encode(&Header { alg: "none".into(), typ: None }), "e30");
        assert!(jwt.verify(&none).is_none());
        for text in ["", ".", "..", "a.b.c", "e30.e30.e30"] {
            assert!(jwt.verify(text).is_none(), "{text}");
        }
    }

    #[test]
    fn expired_tokens_are_refused_and_unlimited_ones_are_not() {
        let files = Files::new();
        let secret = files.write("secret", "secret");
        let jwt = Jwt::new(&options("HS256", Some(secret), None)).expect("a secret");
        let token = |exp| {
            let claims =
                Claims { username: "ann".into(), revision: 1, exp, nbf: None, fingerprint: None };
            let header = Header { alg: "HS256".into(), typ: None };
            let text = format!("{}.{}", encode(&header), encode(&claims));
            let signature = jwt.signer.as_ref().and_then(|it| it.sign(text.as_bytes()));
            format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature.expect("a signature")))
        };
        assert!(jwt.verify(&token(Some((now().as_secs() - 1).into()))).is_none());
        assert!(jwt.verify(&token(None)).is_some());
    }

    #[test]
    fn wrong_keys_are_refused_with_the_name_of_the_file() {
        let files = Files::new();
        let (private, public) = files.pair(&rcgen::PKCS_ECDSA_P256_SHA256, "one");
        let (_, other) = files.pair(&rcgen::PKCS_ECDSA_P256_SHA256, "other");
        for (wrong, part) in [
            (options("ES256", Some(private.clone()), Some(other)), "do not belong together"),
            (options("RS256", Some(private.clone()), None), "one.key"),
            (options("ES256", Some(public), None), "one.pub"),
            (options("ES256", Some(files.0.path().join("none")), None), "none"),
            (options("XS256", Some(private), None), "XS256"),
        ] {
            let fatal = Jwt::new(&wrong).expect_err("it is wrong");
            assert!(fatal.what.contains(part), "{fatal}");
        }
    }
}
