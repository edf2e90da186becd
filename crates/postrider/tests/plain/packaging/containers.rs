//! The Dockerfile, the Compose file and the Kubernetes manifests refer only to existing files, commands and
//! settings.

use std::fs;
use std::path::{Path, PathBuf};

use testenv::install::versions::CURRENT_RABBITMQ;
use testenv::relay::Program;
use yaml_rust2::{Yaml, YamlLoader};

use crate::support::postrider;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const DIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist");

fn read(path: impl AsRef<Path>) -> String {
    let path = Path::new(DIST).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()))
}

fn yaml(path: impl AsRef<Path>) -> Yaml {
    let path = path.as_ref();
    let mut documents =
        YamlLoader::load_from_str(&read(path)).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert_eq!(documents.len(), 1, "{}", path.display());
    documents.remove(0)
}

fn texts(list: &Yaml) -> Vec<&str> {
    list.as_vec().map_or(&[][..], Vec::as_slice).iter().filter_map(Yaml::as_str).collect()
}

/// Checks that the binary accepts these environment variables.
fn expect_known(variables: &[(&str, &str)], source: &str) {
    let done = postrider(variables, &["config"]);
    let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
    assert!(done.status.success() && !stderr.contains("is ignored"), "{source}: {stderr}");
}

/// Checks that the binary accepts these arguments.
fn expect_command(args: &[&str], source: &str) {
    let done = postrider(&[], &[args, &["--help"]].concat());
    assert!(done.status.success(), "{source}: {}", String::from_utf8_lossy(&done.stderr));
}

/// Parses the exec form of a Dockerfile instruction, such as `["a", "b"]`.
fn list(text: &str) -> Vec<String> {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("read {text}: {error}"))
}

#[test]
fn dockerfile_references_are_valid() {
    let dockerfile = read("Dockerfile").replace("\\\n", " ");
    let instructions =
        || dockerfile.lines().filter_map(|line| line.split_once(' ')).map(|(name, rest)| (name, rest.trim()));
    let one = |wanted: &str| {
        let found: Vec<&str> =
            instructions().filter(|(name, _)| *name == wanted).map(|(_, rest)| rest).collect();
        assert_eq!(found.len(), 1, "{wanted}");
        found[0].to_owned()
    };
    for (_, copied) in instructions().filter(|(name, rest)| *name == "COPY" && !rest.starts_with("--from")) {
        let from = copied.split(' ').next().expect("a source");
        assert!(Path::new(ROOT).join(from).exists(), "COPY {copied}");
        assert!(
            from == "."
                || read("Dockerfile.dockerignore").lines().any(|line| line.strip_prefix('!') == Some(from)),
            "{from} is excluded from the build context"
        );
    }
    let environment = one("ENV");
    expect_known(&[environment.split_once('=').expect("a value")], "ENV");
    let (_, healthcheck) = dockerfile.split_once("HEALTHCHECK").expect("a check");
    let (_, healthcheck) =
        healthcheck.lines().next().and_then(|line| line.split_once("CMD ")).expect("a command");
    let entrypoint = list(&one("ENTRYPOINT"));
    let check = list(healthcheck);
    assert_eq!(check[0], entrypoint[0]);
    for args in [&list(&one("CMD"))[..], &check[1..]] {
        expect_command(&args.iter().map(String::as_str).collect::<Vec<_>>(), "Dockerfile");
    }
    for ignored in read("Dockerfile.dockerignore").lines().filter_map(|line| line.strip_prefix('!')) {
        assert!(Path::new(ROOT).join(ignored).exists(), "{ignored}");
    }
}

#[test]
fn compose_references_are_valid() {
    let compose = yaml("compose.yaml");
    let services = compose["services"].as_hash().expect("services");
    for (name, service) in services {
        let name = name.as_str().expect("a name");
        for volume in texts(&service["volumes"]) {
            let from = volume.split(':').next().expect("a source");
            assert!(!from.starts_with('.') || Path::new(DIST).join(from).exists(), "{name}: {volume}");
        }
        for (other, _) in service["depends_on"].as_hash().into_iter().flatten() {
            assert!(services.contains_key(other), "{name} depends on {other:?}");
        }
        let variables = service["environment"].as_hash().into_iter().flatten();
        let variables: Vec<(&str, &str)> =
            variables.filter_map(|(name, value)| name.as_str().zip(value.as_str())).collect();
        expect_known(&variables, name);
        if !service["<<"]["build"].is_badvalue() {
            let has_tag = [service, &service["<<"]].iter().any(|keys| !keys["image"].is_badvalue());
            assert!(!has_tag, "{name} would build the same tag as another service");
            assert!(variables.iter().any(|(name, _)| *name == "POSTRIDER_POSTGRES_URL"), "{name}");
            expect_command(&texts(&service["command"]), name);
        }
    }
    let tested = format!("rabbitmq:{CURRENT_RABBITMQ}-management");
    assert_eq!(compose["services"]["rabbitmq"]["image"].as_str(), Some(&*tested));
    let definitions = read("compose/definitions.json");
    serde_json::from_str::<serde_json::Value>(&definitions).expect("definitions");
}

#[test]
fn compose_restarts_its_servers_and_shows_only_the_relay() {
    let compose = yaml("compose.yaml");
    let setting = |service: &str, key: &str| {
        let service = &compose["services"][service];
        if service[key].is_badvalue() { service["<<"][key].clone() } else { service[key].clone() }
    };
    for server in ["postgres", "rabbitmq", "prometheus", "grafana"] {
        assert_eq!(setting(server, "restart"), setting("postrider", "restart"), "{server}");
        assert_eq!(setting(server, "attach").as_bool(), Some(false), "{server}");
    }
    // The server has no TLS, so the default mode would log a warning.
    for service in ["init", "postrider"] {
        let environment = setting(service, "environment");
        let url = environment["POSTRIDER_POSTGRES_URL"].as_str().expect("a URL");
        assert!(url.ends_with("?sslmode=disable"), "{service}: {url}");
    }
}

#[test]
fn compose_connects_grafana_to_prometheus_and_that_to_the_relay() {
    let compose = yaml("compose.yaml");
    let address = |service: &str| {
        let published = texts(&compose["services"][service]["ports"])[0];
        format!("{service}:{}", published.rsplit(':').next().expect("a port"))
    };
    let scraped = &yaml("prometheus/prometheus.yml")["scrape_configs"][0]["static_configs"][0]["targets"];
    assert_eq!(texts(scraped), [address("postrider")]);
    let source = &yaml("compose/grafana-datasources.yaml")["datasources"][0]["url"];
    assert_eq!(source.as_str(), Some(&*format!("http://{}", address("prometheus"))));
    let folder = &yaml("compose/grafana-dashboards.yaml")["providers"][0]["options"]["path"];
    let mount = format!("./grafana:{}:ro", folder.as_str().expect("a path"));
    assert!(texts(&compose["services"]["grafana"]["volumes"]).contains(&&*mount), "{mount}");
}

/// Loads the resources of a kustomization, and checks that it lists every manifest in its folder.
fn resources(folder: &str) -> Vec<(PathBuf, Yaml)> {
    let folder = Path::new(folder);
    let kustomization = yaml(folder.join("kustomization.yaml"));
    let mut named: Vec<PathBuf> = texts(&kustomization["resources"])
        .iter()
        .filter(|name| !name.starts_with(".."))
        .map(|name| folder.join(name))
        .collect();
    named.sort();
    let files = fs::read_dir(Path::new(DIST).join(folder))
        .expect("read the folder")
        .map(|file| folder.join(file.expect("a file").file_name()));
    let mut present: Vec<PathBuf> = files
        .filter(|file| {
            file.extension().is_some_and(|ending| ending == "yaml") && !file.ends_with("kustomization.yaml")
        })
        .collect();
    present.sort();
    assert_eq!(named, present, "{}", folder.display());
    named.into_iter().map(|path| (path.clone(), yaml(path))).collect()
}

#[tokio::test]
async fn kubernetes_probes_and_configuration_are_valid() {
    let relay = Program::new(env!("CARGO_BIN_EXE_postrider"))
        .set("postgres.url", "postgres://a@127.0.0.1:1/b")
        .set("rabbitmq.url", "amqp://127.0.0.1:1");
    let relay = relay.run().expect("start the relay");
    let label = |labels: &Yaml| labels["app.kubernetes.io/name"].as_str().map(str::to_owned);
    for (path, resource) in resources("kubernetes/base").into_iter().chain(resources("kubernetes/monitoring"))
    {
        assert_eq!(
            label(&resource["metadata"]["labels"]).as_deref(),
            Some("postrider"),
            "{}",
            path.display()
        );
        if resource["kind"].as_str() == Some("PodDisruptionBudget") {
            assert_eq!(resource["spec"]["unhealthyPodEvictionPolicy"].as_str(), Some("AlwaysAllow"));
        }
        if resource["kind"].as_str() != Some("Deployment") {
            continue;
        }
        let pod = &resource["spec"]["template"];
        assert_eq!(label(&pod["metadata"]["labels"]), label(&resource["spec"]["selector"]["matchLabels"]));
        let container = &pod["spec"]["containers"][0];
        for probe in ["livenessProbe", "readinessProbe"] {
            let page = container[probe]["httpGet"]["path"].as_str().expect("a page");
            // The relay has no servers, so 503 also shows that the path exists.
            let status = relay.get(page).await.expect("an answer").status;
            assert!([200, 503].contains(&status), "{page} answers {status}");
        }
        let port = container["ports"][0]["containerPort"].as_i64().expect("a port");
        assert!(
            read("Dockerfile").contains(&format!("EXPOSE {port}\n")),
            "the image listens on another port than {port}"
        );
    }
    let configuration = yaml("kubernetes/base/kustomization.yaml")["configMapGenerator"][0]["files"][0]
        .as_str()
        .map(str::to_owned);
    let file = Path::new(DIST).join("kubernetes/base").join(configuration.expect("a file"));
    let file = file.to_str().expect("UTF-8");
    // The real password files exist only inside the cluster.
    let none = [
        ("POSTRIDER_CONFIG", file),
        ("POSTRIDER_POSTGRES_PASSWORD_FILE", "/dev/null"),
        ("POSTRIDER_RABBITMQ_PASSWORD_FILE", "/dev/null"),
    ];
    expect_known(&none, file);
}
