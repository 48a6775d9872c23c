//! An *access file* is a token file that also has the cluster's endpoints and CA certificates, so that a follower or an
//! agent needs no other file.
//!
//! It consists of the header, a line `endpoints URL,...`, the optional lines `catalogue PREFIX,...` and
//! `scope PREFIX,...`, any PEM certificates, and a line `token TOKEN`. PEM readers skip the other lines, so it also serves as a CA file. The token comes last,
//! which makes a truncated file invalid.

use std::path::Path;

use crate::access_token::AccessToken;
use crate::read_small_file;

const HEADER: &str = "# Mangrove access file, format 1.";

/// The contents of an access file.
#[derive(Debug)]
pub struct AccessFile {
    pub endpoints: Vec<String>,
    /// The CA certificates in PEM format, or `None` if those of the system apply.
    pub ca_pem: Option<String>,
    pub access_token: AccessToken,
}

/// The lines of an access file that only followers use. Each is a list of prefixes, with commas between them.
#[derive(Debug, Default)]
pub struct FollowerDefaults {
    /// The default of `catalogue_prefix`.
    pub catalogue: Option<String>,
    /// The scope of the token, which is the default of `follow_prefix`.
    pub scope: Option<String>,
}

impl AccessFile {
    /// Returns the text of the file, which reveals the token.
    pub fn encode(&self, FollowerDefaults { catalogue, scope }: &FollowerDefaults) -> String {
        format!(
            "{HEADER} Keep it private.\nendpoints {}\n{}{}{}token {}\n",
            self.endpoints.join(","),
            catalogue.as_ref().map(|prefixes| format!("catalogue {prefixes}\n")).unwrap_or_default(),
            scope.as_ref().map(|prefixes| format!("scope {prefixes}\n")).unwrap_or_default(),
            self.ca_pem.as_deref().unwrap_or_default(),
            self.access_token.encode()
        )
    }

    /// Returns `None` if the text is not an access file.
    ///
    /// # Errors
    /// Returns the reason if it is a damaged one. The reason quotes nothing from the text.
    pub fn parse(text: &str) -> Result<Option<Self>, String> {
        let text = normalize_spaces(text);
        let is_part_of_header = !text.trim().is_empty() && HEADER.starts_with(text.trim());
        if !text.contains(HEADER) && !is_part_of_header {
            return Ok(None);
        }
        let lines = || text.lines().map(str::trim);
        let field = |name: &str| find_field(&text, name);
        let endpoints =
            field("endpoints ").ok_or("the access file lists no endpoints, and may be truncated")?;
        let access_token = field("token ").and_then(AccessToken::parse);
        let pem_lines = lines().skip_while(|line| !line.starts_with("-----BEGIN"));
        let ca_pem: String =
            pem_lines.filter(|line| !line.starts_with("token ")).flat_map(|line| [line, "\n"]).collect();
        Ok(Some(Self {
            endpoints: endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect(),
            ca_pem: Some(ca_pem).filter(|pem| !pem.is_empty()),
            access_token: access_token.ok_or("the access file has no valid token, and may be truncated")?,
        }))
    }

    /// Like [`Self::parse`], but reads a file, and also returns a follower's defaults. A pipe is left unread, because its other
    /// reader would find it empty.
    pub fn read(path: &Path) -> Result<Option<(Self, FollowerDefaults)>, String> {
        if !path.metadata().map_err(|error| error.to_string())?.is_file() {
            return Ok(None);
        }
        let text = model::text::decode_text(read_small_file(path)?).map_err(|error| error.to_string())?;
        let text = normalize_spaces(&text);
        let defaults = FollowerDefaults {
            catalogue: find_field(&text, "catalogue ").map(str::to_owned),
            scope: find_field(&text, "scope ").map(str::to_owned),
        };
        Ok(Self::parse(&text)?.map(|file| (file, defaults)))
    }
}

/// Mail and chat programs put no-break spaces into copied text.
fn normalize_spaces(text: &str) -> String {
    text.replace(|character: char| character.is_whitespace() && character != '\n', " ")
}

fn find_field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.trim().strip_prefix(name)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_truncation_is_an_error() {
        let (endpoints, access_token) = (vec!["https://a:7710".to_owned()], AccessToken::random("web"));
        let defaults = FollowerDefaults { catalogue: Some("services/".into()), scope: Some("flags/".into()) };
        let text = AccessFile { endpoints, ca_pem: None, access_token }.encode(&defaults);
        assert!(AccessFile::parse(&text).unwrap().is_some());
        for len in 1..text.trim_end().len() {
            assert!(AccessFile::parse(&text[..len]).is_err(), "{len} bytes");
        }
    }
}
