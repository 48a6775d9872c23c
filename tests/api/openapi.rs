//! Checks the HTTP API against `/openapi.json`, using requests that Schemathesis generates.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::{Cluster, run};

/// A run takes a minute or two while a build is using the same machine.
const SCHEMATHESIS_TIMEOUT: Duration = Duration::from_secs(900);

#[test]
#[ignore = "needs schemathesis: `.ci/run api` installs and runs it"]
fn api_conforms_to_openapi_document() {
    let mut cluster = Cluster::start(1, &["--allow-drills"]);
    let api = cluster.api(0);
    for key in ["a", "b/c", "b/d"] {
        assert_eq!(api.put(key, "v").status, 201);
    }
    let export = cluster.temp_dir().join("export");
    std::fs::write(&export, api.send(hyper::Method::GET, "/v1/export", &[], "").unwrap().body).unwrap();
    let program = std::env::var_os("SCHEMATHESIS").unwrap_or_else(|| "schemathesis".into());
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/api/openapi");
    let mut command = Command::new(program);
    command.current_dir(dir).env("MANGROVE_EXPORT", &export).env("PYTHONDONTWRITEBYTECODE", "1");
    // By default, Hypothesis would create this directory in the source tree.
    command.env("HYPOTHESIS_STORAGE_DIRECTORY", cluster.temp_dir().join("hypothesis"));
    command.arg("run").arg(format!("http://{}/openapi.json", api.address));
    let output = run(&mut command, SCHEMATHESIS_TIMEOUT);
    println!("{}", output.stdout_text());
    output.expect_code(0);
    assert!(cluster.nodes[0].is_alive(), "the node has exited");
    assert_eq!(api.put("after", "v").status, 201);
}
