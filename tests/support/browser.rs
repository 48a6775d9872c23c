//! A minimal WebDriver client that controls Chromium through chromedriver.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::{Value, json};
use test_support::ports::PortBlock;

use super::http::Api;
use super::process::ChildGuard;
use super::timing::WAIT_TIMEOUT;
use super::wait::wait_until;

/// A browser with one window. It is closed on drop.
#[derive(Debug)]
pub struct Browser {
    driver: Api,
    session: String,
    _process: ChildGuard,
    _ports: PortBlock,
}

impl Browser {
    /// Starts a headless browser.
    pub fn start() -> Self {
        // With `--port=0`, chromedriver can choose a port that is free only for IPv6.
        let mut ports = PortBlock::reserve();
        let driver = Api { address: ports.next_address() };
        let mut process = ChildGuard(
            Command::new("chromedriver")
                .arg(format!("--port={}", driver.address.port()))
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .spawn()
                .expect("chromedriver is missing: on Debian install chromium and chromium-driver"),
        );
        let lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        let has_started = lines.map_while(Result::ok).any(|line| line.contains("started successfully"));
        assert!(has_started, "chromedriver did not start");
        // Chromium runs as root only without its sandbox, and a container's /dev/shm may be too small for it.
        let args =
            ["--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--lang=en"];
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "browserName": "chrome",
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let new_session = send_command(driver, Method::POST, "/session", &capabilities);
        let session = new_session["sessionId"].as_str().unwrap().to_owned();
        Self { driver, session, _process: process, _ports: ports }
    }

    #[track_caller]
    fn session_command(&self, endpoint: &str, body: &Value) -> Value {
        send_command(self.driver, Method::POST, &format!("/session/{}/{endpoint}", self.session), body)
    }

    /// Opens a page and waits until it has loaded.
    #[track_caller]
    pub fn open(&self, api: Api, path: &str) {
        self.session_command("url", &json!({ "url": format!("http://{}{path}", api.address) }));
        self.wait_loaded(path);
    }

    /// Sends `back`, `forward` or `refresh`, and waits until the page has loaded.
    #[track_caller]
    pub fn navigate(&self, command: &str) {
        self.session_command(command, &json!({}));
        self.wait_loaded(command);
    }

    /// With an access token, a page is busy until its script has fetched the content.
    #[track_caller]
    fn wait_loaded(&self, action: &str) {
        wait_until(format!("{action} loads a page"), WAIT_TIMEOUT, || {
            let has_loaded = self.run_script(
                "return !window.isOldPage && document.readyState === 'complete' && !document.body.ariaBusy",
            );
            if has_loaded == true { Ok(()) } else { Err(self.text("main")) }
        });
    }

    /// Makes the browser save downloads in `dir`.
    #[track_caller]
    pub fn set_download_dir(&self, dir: &Path) {
        let params = json!({ "behavior": "allow", "downloadPath": dir });
        self.session_command(
            "goog/cdp/execute",
            &json!({ "cmd": "Browser.setDownloadBehavior", "params": params }),
        );
    }

    /// Opens another window, to which the following calls apply. Returns the handle of the previous one.
    #[track_caller]
    pub fn add_window(&self) -> Value {
        let path = format!("/session/{}/window", self.session);
        let previous = self.driver.fetch(&path).unwrap().json()["value"].clone();
        let window = self.session_command("window/new", &json!({ "type": "window" }));
        self.switch_window(&window["handle"]);
        previous
    }

    #[track_caller]
    pub fn switch_window(&self, handle: &Value) {
        self.session_command("window", &json!({ "handle": handle }));
    }

    /// Runs `script` as a function body in the page and returns its result.
    #[track_caller]
    pub fn run_script(&self, script: &str) -> Value {
        self.session_command("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Returns the visible text of the first matching element, or an empty string if no element matches.
    #[track_caller]
    pub fn text(&self, selector: &str) -> String {
        let text = self.run_script(&format!("return document.querySelector({selector:?})?.innerText ?? ''"));
        text.as_str().unwrap().to_owned()
    }

    /// Waits until the element's text contains `expected`, and returns the text.
    #[track_caller]
    pub fn wait_text(&self, selector: &str, expected: &str) -> String {
        wait_until(format!("{selector} contains {expected:?}"), WAIT_TIMEOUT, || {
            let text = self.text(selector);
            if text.contains(expected) { Ok(text) } else { Err(text) }
        })
    }

    /// Clears a visible input element and types `text` into it.
    #[track_caller]
    pub fn type_text(&self, selector: &str, text: &str) {
        let element = self.find_element(selector);
        self.session_command(&format!("element/{element}/clear"), &json!({}));
        self.session_command(&format!("element/{element}/value"), &json!({ "text": text }));
    }

    /// Clicks a visible element.
    #[track_caller]
    pub fn click(&self, selector: &str) {
        let element = self.find_element(selector);
        self.session_command(&format!("element/{element}/click"), &json!({}));
    }

    /// Clicks an element, and waits for the page that this loads. WebDriver does not wait if a script sends a request
    /// first, and the late navigation would then cancel the next [`Browser::open`].
    #[track_caller]
    pub fn submit(&self, selector: &str) {
        // The page can return from the back/forward cache.
        self.run_script("window.isOldPage = true; onpagehide = () => delete window.isOldPage");
        self.click(selector);
        self.wait_loaded(selector);
    }

    fn find_element(&self, selector: &str) -> String {
        let reference =
            self.session_command("element", &json!({ "using": "css selector", "value": selector }));
        reference.as_object().unwrap().values().next().unwrap().as_str().unwrap().to_owned()
    }

    /// Returns the console messages since the previous call, including errors and Content Security Policy
    /// violations.
    #[track_caller]
    pub fn take_console_log(&self) -> Vec<String> {
        let entries = self.session_command("se/log", &json!({ "type": "browser" }));
        entries.as_array().unwrap().iter().map(|line| line["message"].as_str().unwrap().to_owned()).collect()
    }

    /// Sets the viewport size in pixels and the preferred color scheme (`light` or `dark`).
    #[track_caller]
    pub fn emulate(&self, width: u32, height: u32, scheme: &str) {
        let screen =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        for (cmd, params) in
            [("Emulation.setDeviceMetricsOverride", screen), ("Emulation.setEmulatedMedia", features)]
        {
            self.session_command("goog/cdp/execute", &json!({ "cmd": cmd, "params": params }));
        }
    }

    #[track_caller]
    pub fn set_scripts_enabled(&self, enabled: bool) {
        let params = json!({ "value": !enabled });
        self.session_command(
            "goog/cdp/execute",
            &json!({ "cmd": "Emulation.setScriptExecutionDisabled", "params": params }),
        );
    }

    /// Saves a screenshot of the whole page in the directory `$SCREENSHOTS`, if that variable is set.
    #[track_caller]
    pub fn save_screenshot(&self, name: &str) {
        let Some(dir) = std::env::var_os("SCREENSHOTS") else { return };
        let params = json!({ "format": "png", "captureBeyondViewport": true });
        let screenshot = self.session_command(
            "goog/cdp/execute",
            &json!({ "cmd": "Page.captureScreenshot", "params": params }),
        );
        let png = STANDARD.decode(screenshot["data"].as_str().unwrap()).unwrap();
        std::fs::write(Path::new(&dir).join(format!("{name}.png")), png).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Without this request, the browser would keep running after chromedriver is killed.
        let _ = self.driver.send(Method::DELETE, &format!("/session/{}", self.session), &[], "");
    }
}

#[track_caller]
fn send_command(driver: Api, method: Method, path: &str, body: &Value) -> Value {
    let response = driver.send(method, path, &[("content-type", "application/json")], body.to_string());
    let response = response.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(response.status, 200, "{path} {body}: {}", response.text());
    response.json()["value"].clone()
}
