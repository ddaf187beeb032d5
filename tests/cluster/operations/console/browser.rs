//! A browser without a window, driven as the W3C's WebDriver says.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_loadtest::process::free_port;
use serde_json::{Value, json};

use crate::harness::clients;
use crate::harness::wait_for;

/// Longer than any page takes, also on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The variable that names a directory for screenshots.
const PICTURES: &str = "BRAID_TEST_PICTURES";
/// The key under which WebDriver names an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// The browser exits when this is dropped.
pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
}

impl Browser {
    /// Starts Chromium.
    pub fn start(dir: &Path) -> Self {
        let port = free_port().expect("a free port");
        let log = File::create(dir.join("chromedriver.log")).expect("a temporary folder can be written");
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={port}")).stdout(log.try_clone().expect("an open file")).stderr(Stdio::from(log));
        let driver = clients::spawn(&mut driver);
        let mut browser = Self { driver, port, session: String::new() };
        wait_for("the browser's driver", || browser.call("GET", "/status", &Value::Null).ok());
        let folder = format!("--user-data-dir={}", dir.join("chromium").display());
        let args = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-dev-shm-usage",
            "--window-size=1200,900",
            &folder,
        ];
        let wanted = json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": args}}}});
        let session = browser.call("POST", "/session", &wanted).expect("Chromium starts");
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("it has an id"));
        browser
    }

    /// Goes to a page.
    pub fn open(&self, url: &str) {
        self.ask("POST", "/url", &json!({"url": url}));
    }

    /// Runs JavaScript in the page.
    pub fn run(&self, script: &str) {
        self.ask("POST", "/execute/sync", &json!({"script": script, "args": []}));
    }

    /// Waits until the page has this text.
    pub fn reads(&self, text: &str) {
        let script = json!({"script": "return document.body.innerText", "args": []});
        wait_for(&format!("a page that says {text:?}"), || {
            self.ask("POST", "/execute/sync", &script).as_str()?.contains(text).then_some(())
        });
    }

    /// Clicks on the first thing that this XPath finds, once it is there. A page that is drawn anew meanwhile is asked again.
    pub fn click(&self, path: &str) {
        wait_for(path, || self.call("POST", &format!("{}/click", self.find(path)?), &json!({})).ok());
    }

    /// Types into a field, in the place of what is there.
    pub fn types(&self, path: &str, text: &str) {
        wait_for(path, || {
            let field = self.find(path)?;
            self.call("POST", &format!("{field}/clear"), &json!({})).ok()?;
            self.call("POST", &format!("{field}/value"), &json!({"text": text})).ok()
        });
    }

    /// Types at the end of a field.
    pub fn adds(&self, path: &str, text: &str) {
        // Control and End, and neither of them any more.
        let text = format!("\u{e009}\u{e010}\u{e000}{text}");
        wait_for(path, || self.call("POST", &format!("{}/value", self.find(path)?), &json!({"text": text})).ok());
    }

    /// Waits until this XPath finds something.
    pub fn shows(&self, path: &str) {
        wait_for(path, || self.find(path));
    }

    /// Saves a narrow and a wide picture of the page, if [`PICTURES`] names a directory.
    pub fn save_pictures(&self, name: &str) {
        let Some(folder) = std::env::var_os(PICTURES) else { return };
        for (ending, width) in [("-narrow", 500), ("", 1200)] {
            self.ask("POST", "/window/rect", &json!({"width": width, "height": 900}));
            let picture = self.ask("GET", "/screenshot", &Value::Null);
            let png = STANDARD.decode(picture.as_str().expect("a picture")).expect("base64");
            let file = Path::new(&folder).join(format!("{name}{ending}.png"));
            std::fs::write(file, png).expect("the folder of pictures can be written");
        }
    }

    /// The first element that this XPath finds now.
    pub fn find(&self, path: &str) -> Option<String> {
        let found = self.call("POST", &format!("{}/element", self.session), &json!({"using": "xpath", "value": path}));
        Some(format!("{}/element/{}", self.session, found.ok()?[ELEMENT].as_str()?))
    }

    fn ask(&self, method: &str, path: &str, body: &Value) -> Value {
        self.call(method, &format!("{}{path}", self.session), body).unwrap_or_else(|why| panic!("{path}: {why}"))
    }

    /// What the driver answers, or why it does not do it.
    fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let said = |error: std::io::Error| error.to_string();
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).map_err(said)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).map_err(said)?;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .map_err(said)?;
        // The driver leaves the connection open, whatever it is told.
        let (mut answer, mut length) = (BufReader::new(stream), 0);
        for line in answer.by_ref().lines() {
            let line = line.map_err(said)?.to_lowercase();
            if let Some(given) = line.strip_prefix("content-length:") {
                length = given.trim().parse().map_err(|_| line.clone())?;
            }
            if line.is_empty() {
                break;
            }
        }
        let mut body = vec![0; length];
        answer.read_exact(&mut body).map_err(said)?;
        let value = serde_json::from_slice::<Value>(&body).map_err(|error| error.to_string())?["value"].take();
        match value["error"].as_str() {
            Some(error) => Err(format!("{error}: {}", value["message"].as_str().unwrap_or_default())),
            None => Ok(value),
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !self.session.is_empty() {
            _ = self.call("DELETE", &self.session, &Value::Null);
        }
        _ = self.driver.kill();
        _ = self.driver.wait();
    }
}
