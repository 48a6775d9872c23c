//! Checks the OpenAPI document against the actual behaviour of the API.

use std::collections::BTreeSet;

use serde_json::Value;
use test_support::router::TestApi;

async fn serve_document(api: &TestApi) -> Value {
    let response = api.get("/openapi.json").await;
    assert_eq!((response.status.as_u16(), response.header("content-type")), (200, Some("application/json")));
    serde_json::from_slice(&response.body).unwrap()
}

/// Extracts the list of known parameters from the detail of an `unknown-parameter` problem.
fn parse_known_parameters(detail: &str) -> BTreeSet<String> {
    let Some((_, list)) = detail.split_once("Known: ") else { return BTreeSet::new() };
    list.trim_end_matches('.').split(", ").map(str::to_owned).collect()
}

#[tokio::test]
async fn operations_accept_exactly_the_documented_parameters() {
    let api = TestApi::new();
    let spec = serve_document(&api).await;
    let mut checked_count = 0;
    for (path, item) in spec["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let parameters = operation["parameters"].as_array().map_or(&[][..], Vec::as_slice);
            let in_query = parameters.iter().filter(|parameter| parameter["in"] == "query");
            let documented: BTreeSet<String> =
                in_query.map(|parameter| parameter["name"].as_str().unwrap().to_owned()).collect();
            // A DELETE on this path needs a parameter that selects the keys to delete.
            let range_query =
                if (path.as_str(), method.as_str()) == ("/v1/kv", "delete") { "prefix=a&" } else { "" };
            let target =
                format!("{}?{range_query}no-such=1", path.replace("{key}", "a").replace("{path}", "0"));
            let response = api.call(&method.to_uppercase(), &target, &[], "").await;
            if method == "head" {
                assert_eq!(response.status.as_u16(), 400);
                continue;
            }
            response.assert_problem(400, "unknown-parameter");
            let problem: Value = serde_json::from_slice(&response.body).unwrap();
            assert_eq!(
                parse_known_parameters(problem["detail"].as_str().unwrap()),
                documented,
                "{method} {path}"
            );
            checked_count += 1;
        }
    }
    assert!(checked_count > 20, "{checked_count}");
}

/// Generated clients use the first media type of a response, and the first `oneOf` schema that matches.
#[tokio::test]
async fn lists_most_general_media_type_and_row_schema_first() {
    let api = TestApi::new();
    let text: String = api.get("/openapi.json").await.text().split_whitespace().collect();
    let spec = serve_document(&api).await;
    let get_operation = &text[text.find("\"operationId\":\"get\"").unwrap()..];
    let position_of =
        |media_type: &str| get_operation.find(&format!("\"{media_type}\":{{\"schema\"")).unwrap();
    assert!(
        position_of("application/octet-stream") < position_of("*/*").min(position_of("application/json")),
        "{get_operation}"
    );
    let row_schemas = spec["components"]["schemas"]["RowView"]["oneOf"].as_array().unwrap();
    let schema_name = |row: &Value| row["$ref"].as_str().unwrap().rsplit('/').next().unwrap().to_owned();
    assert_eq!(
        row_schemas.iter().map(schema_name).collect::<Vec<_>>(),
        ["ItemView", "NameView", "FolderView"]
    );
}

/// Generated clients try to read any documented response body, and send keys back exactly as they received
/// them.
#[tokio::test]
async fn documents_head_without_body_and_keys_as_percent_encoded() {
    let spec = serve_document(&TestApi::new()).await;
    let responses = spec["paths"]["/v1/kv/{key}"]["head"]["responses"].as_object().unwrap();
    assert!(
        responses.len() > 5 && responses.values().all(|response| response["content"].is_null()),
        "{responses:#?}"
    );
    for (schema, field) in
        [("ItemView", "key"), ("NameView", "key"), ("PageView", "next"), ("FolderView", "prefix")]
    {
        let description = &spec["components"]["schemas"][schema]["properties"][field]["description"];
        assert!(
            description.as_str().is_some_and(|description| description.contains("percent-encoded")),
            "{schema}.{field}: {description}"
        );
    }
}

#[tokio::test]
async fn docs_pages_are_self_contained() {
    let api = TestApi::new();
    let redirect = api.get("/docs").await;
    assert_eq!((redirect.status.as_u16(), redirect.header("location")), (308, Some("docs/")));
    let page = api.get("/docs/").await;
    assert_eq!((page.status.as_u16(), page.header("content-type")), (200, Some("text/html")));
    let page = String::from_utf8(page.body.to_vec()).unwrap();
    assert!(!page.contains("http://") && !page.contains("https://"), "{page}");
    let files = page.split(['"', '\'']).filter_map(|text| text.strip_prefix("./"));
    let files: Vec<&str> = files.filter(|file| file.ends_with(".js") || file.ends_with(".css")).collect();
    assert!(files.len() >= 3, "{page}");
    for file in files {
        assert_eq!(api.get(&format!("/docs/{file}")).await.status.as_u16(), 200, "{file}");
    }
    let initializer = api.get("/docs/swagger-initializer.js").await;
    assert!(String::from_utf8_lossy(&initializer.body).contains("../openapi.json"));
    api.get("/docs/no-such").await.assert_problem(404, "no-such-route");
}
