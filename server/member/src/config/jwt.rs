//! JSON Web Tokens (RFC 7519) with the claims of etcd, for `--auth-token jwt,...`.
//!
//! A token is `header.claims.signature`, each part in base64. The configuration alone chooses algorithm and key:
//! a token is parsed only after its signature has been verified.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self as sig, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, ParsedPublicKey, RsaKeyPair,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::{Value, json};
use x509_parser::pem::Pem;

/// The size of an RSA modulus of 2048 bits. A smaller key would verify no token.
const RSA_KEY_BYTES_MIN: usize = 256;

/// The statement that a token makes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    pub(crate) username: String,
    /// The auth revision at which the token was issued.
    pub(crate) revision: u64,
    /// Unix time from which the token is invalid. `u64::MAX` for a token without the claim `exp`.
    pub(crate) expires_s: u64,
}

/// Signs and verifies tokens with one algorithm and one key.
pub(crate) struct Jwt {
    method: String,
    keys: Keys,
}

enum Keys {
    Shared(Box<hmac::Key>),
    Pair { public: ParsedPublicKey, private: Option<Box<PrivateKey>> },
}

enum PrivateKey {
    Rsa(RsaKeyPair, &'static dyn sig::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

/// An algorithm with a public and a private key.
#[derive(Clone, Copy)]
enum Algorithm {
    Rsa(&'static dyn sig::RsaEncoding, &'static sig::RsaParameters),
    /// With the name of the curve.
    Ecdsa(&'static sig::EcdsaSigningAlgorithm, &'static str),
    Ed25519,
}

/// The file that the option `pub-key` or `priv-key` names.
struct KeyFile {
    /// The option as the user wrote it, for errors.
    option: String,
    contents: Vec<u8>,
}

impl Jwt {
    /// Reads the keys that the options `sign-method`, `pub-key` and `priv-key` name. Other options are ignored.
    ///
    /// # Errors
    /// A text for the administrator, if an option is missing or a key does not fit the method.
    pub(crate) fn new(options: &BTreeMap<String, String>) -> Result<Self, String> {
        let method = options.get("sign-method").cloned().unwrap_or_default();
        let public = KeyFile::read(options, "pub-key")?;
        let private = KeyFile::read(options, "priv-key")?;
        let keys = match method.as_str() {
            "HS256" => Keys::shared(hmac::HMAC_SHA256, private),
            "HS384" => Keys::shared(hmac::HMAC_SHA384, private),
            "HS512" => Keys::shared(hmac::HMAC_SHA512, private),
            name => Keys::pair(Algorithm::named(name)?, public.as_ref(), private.as_ref()),
        }?;
        Ok(Self { method, keys })
    }

    /// Returns a token, or `None` if only a public key is configured.
    pub(crate) fn sign(&self, claims: &Claims) -> Option<String> {
        let Claims { username, revision, expires_s } = claims;
        let header = json!({"alg": self.method, "typ": "JWT"});
        let claims = json!({"exp": expires_s, "revision": revision, "username": username});
        let signed = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
        let signature = self.keys.sign(signed.as_bytes())?;
        Some(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Returns the claims of a token that has a correct signature and is valid at the Unix time `now_s`.
    pub(crate) fn verify(&self, token: &str, now_s: u64) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        if !self.keys.verify(signed.as_bytes(), &BASE64.decode(signature).ok()?) {
            return None;
        }
        let parse = |part: &str| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
        let (header, claims) = signed.split_once('.')?;
        let (header, claims) = (parse(header)?, parse(claims)?);
        // Other issuers may write a number with a fraction or an exponent.
        let number = |value: &Value| value.as_u64().or_else(|| Some(value.as_f64()? as u64));
        let starts_s = claims.get("nbf").map_or(Some(0), number)?;
        let expires_s = claims.get("exp").map_or(Some(u64::MAX), number)?;
        if header.get("alg")?.as_str()? != self.method || !(starts_s..expires_s).contains(&now_s) {
            return None;
        }
        let username = claims.get("username")?.as_str()?.to_owned();
        Some(Claims { username, revision: number(claims.get("revision")?)?, expires_s })
    }
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("method", &self.method).finish_non_exhaustive()
    }
}

impl Keys {
    /// Takes all bytes of the file as the secret, also a final line break, as etcd does.
    fn shared(algorithm: hmac::Algorithm, file: Option<KeyFile>) -> Result<Self, String> {
        let file = file.ok_or("this sign-method needs a secret; add priv-key=FILE")?;
        if file.contents.is_empty() {
            return Err(format!("{} is empty; fill it with `openssl rand 64`", file.option));
        }
        Ok(Self::Shared(Box::new(hmac::Key::new(algorithm, &file.contents))))
    }

    fn pair(
        algorithm: Algorithm,
        public_file: Option<&KeyFile>,
        private_file: Option<&KeyFile>,
    ) -> Result<Self, String> {
        let private = private_file.map(|file| {
            file.find(&format!("unencrypted private {algorithm}"), |der| algorithm.private_key(der))
        });
        let private = private.transpose()?.map(Box::new);
        let public = match public_file {
            Some(file) => {
                file.find(&format!("public {algorithm}"), |der| algorithm.public_key(der))?
            }
            None => {
                private.as_ref().and_then(|key| algorithm.public_key(key.public_bytes())).ok_or(
                    "no key is given; add priv-key=FILE, or pub-key=FILE to only verify tokens",
                )?
            }
        };
        let keys = Self::Pair { public, private };
        if let Some((public, private)) = public_file.zip(private_file)
            && !keys.sign(b"probe").is_some_and(|signature| keys.verify(b"probe", &signature))
        {
            let (public, private) = (&public.option, &private.option);
            return Err(format!(
                "{public} does not belong to {private}; correct or remove pub-key"
            ));
        }
        Ok(keys)
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Shared(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Self::Pair { private, .. } => private.as_ref()?.sign(message),
        }
    }

    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Shared(key) => hmac::verify(key, message, signature).is_ok(),
            Self::Pair { public, .. } => public.verify_sig(message, signature).is_ok(),
        }
    }
}

impl PrivateKey {
    fn public_bytes(&self) -> &[u8] {
        match self {
            Self::Rsa(key, _) => key.public_key().as_ref(),
            Self::Ecdsa(key) => key.public_key().as_ref(),
            Self::Ed25519(key) => key.public_key().as_ref(),
        }
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Rsa(key, padding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*padding, &random, message, &mut signature).ok()?;
                Some(signature)
            }
            Self::Ecdsa(key) => Some(key.sign(&random, message).ok()?.as_ref().to_vec()),
            Self::Ed25519(key) => Some(key.try_sign(message).ok()?.as_ref().to_vec()),
        }
    }
}

impl Algorithm {
    fn named(method: &str) -> Result<Self, String> {
        Ok(match method {
            "RS256" => Self::Rsa(&sig::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Self::Rsa(&sig::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Self::Rsa(&sig::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Self::Rsa(&sig::RSA_PSS_SHA256, &sig::RSA_PSS_2048_8192_SHA256),
            "PS384" => Self::Rsa(&sig::RSA_PSS_SHA384, &sig::RSA_PSS_2048_8192_SHA384),
            "PS512" => Self::Rsa(&sig::RSA_PSS_SHA512, &sig::RSA_PSS_2048_8192_SHA512),
            "ES256" => Self::Ecdsa(&sig::ECDSA_P256_SHA256_FIXED_SIGNING, "P-256"),
            "ES384" => Self::Ecdsa(&sig::ECDSA_P384_SHA384_FIXED_SIGNING, "P-384"),
            "ES512" => Self::Ecdsa(&sig::ECDSA_P521_SHA512_FIXED_SIGNING, "P-521"),
            "EdDSA" => Self::Ed25519,
            _ => {
                return Err(format!(
                    "sign-method is {method:?}; set it to EdDSA, or to RS, PS, ES or HS followed by 256, 384 or 512"
                ));
            }
        })
    }

    /// Parses PKCS#8, PKCS#1 or SEC1.
    fn private_key(self, der: &[u8]) -> Option<PrivateKey> {
        let key = match self {
            Self::Rsa(padding, _) => RsaKeyPair::from_pkcs8(der)
                .or_else(|_| RsaKeyPair::from_der(der))
                .map(|key| PrivateKey::Rsa(key, padding)),
            Self::Ecdsa(curve, _) => {
                EcdsaKeyPair::from_private_key_der(curve, der).map(PrivateKey::Ecdsa)
            }
            Self::Ed25519 => Ed25519KeyPair::from_pkcs8(der).map(PrivateKey::Ed25519),
        };
        key.ok()
    }

    /// Parses a certificate, a SubjectPublicKeyInfo or PKCS#1.
    fn public_key(self, der: &[u8]) -> Option<ParsedPublicKey> {
        let certificate = x509_parser::parse_x509_certificate(der);
        let der = certificate.as_ref().map_or(der, |(_, parsed)| parsed.public_key().raw);
        let verification: &'static dyn sig::VerificationAlgorithm = match self {
            Self::Rsa(..) if der.len() < RSA_KEY_BYTES_MIN => return None,
            Self::Rsa(_, parameters) => parameters,
            Self::Ecdsa(curve, _) => &**curve,
            Self::Ed25519 => &sig::ED25519,
        };
        ParsedPublicKey::new(verification, der).ok()
    }
}

/// Describes the key that the algorithm needs.
impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rsa(..) => write!(f, "RSA key of 2048 to 8192 bits"),
            Self::Ecdsa(_, curve) => write!(f, "{curve} key"),
            Self::Ed25519 => write!(f, "Ed25519 key"),
        }
    }
}

impl KeyFile {
    fn read(options: &BTreeMap<String, String>, name: &str) -> Result<Option<Self>, String> {
        let Some(path) = options.get(name).filter(|path| !path.is_empty()) else { return Ok(None) };
        let option = format!("{name}={path}");
        let contents = std::fs::read(path).map_err(|error| {
            format!("cannot read {option}: {error}; check the path and the file's permissions")
        })?;
        Ok(Some(Self { option, contents }))
    }

    /// Returns the first PEM block that `parse` accepts. `openssl ecparam` writes another block before the key.
    fn find<T>(&self, expected: &str, parse: impl Fn(&[u8]) -> Option<T>) -> Result<T, String> {
        let text = quorate_base::text::decode(&self.contents).lossy;
        let lines: Vec<&str> = text.split(['\r', '\n']).map(str::trim).collect();
        let text = lines.join("\n");
        let mut blocks = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
        blocks.find_map(|block| parse(&block.contents)).ok_or_else(|| {
            let option = &self.option;
            format!(
                "{option} has no {expected} in PEM format; use such a key, or another sign-method"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_transport::issue::{self, Validity};

    use super::*;

    fn load(method: &str, files: &[(&str, &str)]) -> Result<Jwt, String> {
        let directory = tempfile::tempdir().unwrap();
        let mut options = BTreeMap::from([("sign-method".to_owned(), method.to_owned())]);
        for (option, contents) in files {
            let path = directory.path().join(option);
            std::fs::write(&path, contents).unwrap();
            options.insert((*option).to_owned(), path.display().to_string());
        }
        Jwt::new(&options)
    }

    fn load_key(method: &str, contents: &[u8]) -> Jwt {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, contents).unwrap();
        let path = file.path().display().to_string();
        let options =
            [("sign-method".to_owned(), method.to_owned()), ("priv-key".to_owned(), path)];
        Jwt::new(&options.into()).unwrap()
    }

    #[test]
    fn changed_or_expired_token_is_refused() {
        let pair = issue::ca("jwt", Validity::days(1)).unwrap();
        let jwt = load("ES256", &[("priv-key", &pair.key_pem)]).unwrap();
        let claims = Claims { username: "a\"b".into(), revision: 7, expires_s: 100 };
        let token = jwt.sign(&claims).unwrap();
        assert_eq!((jwt.verify(&token, 99), jwt.verify(&token, 100)), (Some(claims), None));
        for at in 0..token.len() {
            let other = if &token[at..=at] == "A" { "B" } else { "A" };
            assert_eq!(jwt.verify(&[&token[..at], other, &token[at + 1..]].concat(), 0), None);
            assert_eq!(jwt.verify(&token[..at], 0), None);
        }
    }

    #[test]
    fn signed_token_needs_method_and_claims() {
        let jwt = load("HS256", &[("priv-key", "secret")]).unwrap();
        let is_valid = |method: &str, claims: Value| {
            let parts = [json!({"alg": method}), claims];
            let signed = parts.map(|part| BASE64.encode(part.to_string())).join(".");
            let signature = BASE64.encode(jwt.keys.sign(signed.as_bytes()).unwrap());
            jwt.verify(&format!("{signed}.{signature}"), 50).is_some()
        };
        assert!(is_valid("HS256", json!({"username": "a", "revision": 1.0})));
        assert!(!is_valid("none", json!({"username": "a", "revision": 1})));
        assert!(!is_valid("HS256", json!({"username": "a", "revision": 1, "nbf": 51})));
        assert!(!is_valid("HS256", json!({"username": "a", "revision": 1, "exp": "never"})));
        assert!(!is_valid("HS256", json!({"username": "a"})));
        assert!(!is_valid("HS256", json!({"revision": 1})));
    }

    #[test]
    fn unusable_keys_are_explained() {
        let [own, other] = [(); 2].map(|()| issue::ca("jwt", Validity::days(1)).unwrap());
        let key = ("priv-key", &*own.key_pem);
        for (result, expected) in [
            (load("none", &[key]), "set it to EdDSA"),
            (load("ES256", &[]), "add priv-key=FILE"),
            (load("HS256", &[("priv-key", "")]), "/priv-key is empty"),
            (load("ES384", &[key]), "/priv-key has no unencrypted private P-384 key"),
            (load("RS256", &[("pub-key", &own.cert_pem)]), "/pub-key has no public RSA key"),
            (load("ES256", &[key, ("pub-key", &other.cert_pem)]), "does not belong"),
        ] {
            assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{result:?}");
        }
    }

    #[test]
    fn key_file_is_read_in_each_encoding() {
        let pair = issue::ca("jwt", Validity::days(1)).unwrap();
        let claims = Claims { username: "a".into(), revision: 7, expires_s: 100 };
        let token = load("ES256", &[("priv-key", &pair.key_pem)]).unwrap().sign(&claims).unwrap();
        let (cert, key) = (pair.cert_pem.as_str(), pair.key_pem.as_str());
        let latin_1 = [&b"friendlyName: Z\xfcrich\n"[..], key.as_bytes()].concat();
        let windows =
            [&[key][..], &[cert, key]].map(quorate_base::text::as_saved_on_windows).concat();
        for bytes in windows.into_iter().chain([latin_1]) {
            assert!(load_key("ES256", &bytes).verify(&token, 0).is_some(), "{bytes:?}");
        }
    }

    #[test]
    fn shared_secret_is_not_decoded() {
        let claims = Claims { username: "a".into(), revision: 7, expires_s: 100 };
        let token = load_key("HS256", b"secret").sign(&claims).unwrap();
        assert!(load_key("HS256", b"secret").verify(&token, 0).is_some());
        for bytes in quorate_base::text::as_saved_on_windows(&["secret"]) {
            assert_eq!(load_key("HS256", &bytes).verify(&token, 0), None);
        }
    }
}
