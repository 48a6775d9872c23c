//! Serves the values under a prefix as the targets of Prometheus's HTTP service discovery.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{KeyRange, Show};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Uri, header};
use axum::response::Response;
use model::Key;
use serde::Serialize;
use serde_json::{Map, Value};
use service::{ListRequest, ListRow, Service};

use crate::problem::{Problem, ProblemKind};
use crate::request::extensions::{AdmittedRequest, ClientInfo};
use crate::request::target::{Query, check_key_length};
use crate::state::app::App;

const PAGE_KEYS: usize = 256;
/// A larger value is not parsed.
const VALUE_BYTES_MAX: usize = 16 << 10;
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// This bounds the work for a prefix that mostly holds other data.
const READ_BYTES_MAX: usize = 16 << 20;
const LABEL_PREFIX: &str = "__meta_mangrove_";

/// One instance of a service.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TargetGroup {
    /// The instance's host and port.
    targets: Vec<String>,
    /// Its key, its service and the other fields of its value, for relabelling.
    labels: BTreeMap<String, String>,
}

/// The response is complete or an error, because Prometheus keeps its previous targets only after an error.
pub(crate) async fn prometheus<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &["prefix"])?;
    let prefix = check_key_length("prefix", query.take("prefix"))?.unwrap_or_default();
    let as_of = app.follower_as_of().for_prefix(&app, &prefix);
    let budget = &app.options.limits.response_memory;
    let mut reservation = budget.empty_reservation(ClientInfo::requester(&parts).without_address());
    let (mut body, mut start) = (b"[".to_vec(), Some(prefix.clone()));
    let mut read_bytes = 0;
    let mut skipped_count = 0_u64;
    let mut first_skipped = None;
    while start.is_some() {
        let range = KeyRange { prefix: prefix.clone(), start, end: None };
        let request = ListRequest {
            range,
            reverse: false,
            delimiter: Vec::new(),
            show: Show::Values,
            limit: PAGE_KEYS,
        };
        let page = app.service.list(&access, request).await?;
        for row in &page.rows {
            let ListRow::Key(key, Some(item)) = row else { continue };
            read_bytes += key.as_bytes().len() + item.value.as_ref().map_or(0, |value| value.len());
            let Some(group) = item.value.as_ref().and_then(|value| to_target_group(key, value)) else {
                skipped_count += 1;
                first_skipped.get_or_insert_with(|| key.to_percent());
                continue;
            };
            body.extend((body.len() > 1).then_some(b','));
            serde_json::to_writer(&mut body, &group).map_err(|error| Problem::internal(error.to_string()))?;
        }
        if body.len() > RESPONSE_BYTES_MAX || read_bytes > READ_BYTES_MAX {
            let detail =
                "The values or targets under this prefix exceed 16 MiB. Use several longer prefixes.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
        budget.grow(&mut reservation, body.len())?;
        start = page.next_page_key.map(|key| key.as_bytes().to_vec());
    }
    if let Some(first_key) = first_skipped.filter(|_| app.discovery_throttle.allows()) {
        tracing::warn!(
            count = skipped_count,
            first_key,
            "service discovery skips values that have no address: use host:port, an HTTP URL, or a JSON object with such an \
             \"address\", in at most 16 KiB"
        );
    }
    body.push(b']');
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(as_of.add_to(response))
}

/// Returns `None` if the value has no address. One such value must not hide the other instances.
fn to_target_group(key: &Key, value: &[u8]) -> Option<TargetGroup> {
    if value.len() > VALUE_BYTES_MAX {
        return None;
    }
    let text = model::text::decode(value).ok()?;
    let text = text.trim();
    let (address, fields) = match serde_json::from_str(text) {
        Ok(Value::Object(mut fields)) => (fields.remove("address")?, fields),
        Ok(other) => (other, Map::new()),
        Err(_) => (text.into(), Map::new()),
    };
    let uri: Uri = address.as_str()?.parse().ok()?;
    let authority = uri
        .authority()
        .filter(|authority| !authority.host().is_empty() && !authority.as_str().contains(['@', '+']))?;
    let mut labels = BTreeMap::new();
    match uri.scheme_str() {
        Some(scheme @ ("http" | "https")) => drop(labels.insert("__scheme__".to_owned(), scheme.to_owned())),
        None if authority.port().is_some() => {}
        _ => return None,
    }
    let key = String::from_utf8_lossy(key.as_bytes());
    labels.insert(format!("{LABEL_PREFIX}service"), key.rsplit('/').nth(1).unwrap_or_default().to_owned());
    labels.insert(format!("{LABEL_PREFIX}key"), key.into_owned());
    for (name, field) in fields {
        let text = match field {
            Value::String(text) => text,
            Value::Number(_) | Value::Bool(_) => field.to_string(),
            _ => continue,
        };
        let name = name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
        labels.insert(format!("{LABEL_PREFIX}field_{name}"), text);
    }
    Some(TargetGroup { targets: vec![authority.to_string()], labels })
}

#[cfg(test)]
pub(crate) mod spec {
    use utoipa::PartialSchema;
    use utoipa::openapi::ArrayBuilder;

    use crate::handlers::discovery::TargetGroup;
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        let description = "Returns the addresses under a prefix in the format of Prometheus's HTTP service discovery. A value \
                           is `host:port`, an HTTP URL, or a JSON object with such an `address`. Other values are skipped.";
        let groups = json_with_schema(ArrayBuilder::new().items(TargetGroup::schema()));
        let operation = OperationSpec::new("discoverTargets", "List Prometheus targets", description)
            .tag(tag::BULK)
            .parameters([params::prefix_param()])
            .response(StatusCode::OK, "One group for each key.", &[FOLLOWER_AS_OF, STALE], [groups])
            .problems(&[COMMON_PROBLEMS]);
        vec![Endpoint("/v1/discovery/prometheus", Get, operation)]
    }
}
