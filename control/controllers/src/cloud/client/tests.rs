use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::Plugin;
use super::v1::cloud_server::{Cloud, CloudServer};
use super::v1::{
    Capabilities, Empty, Instance, LoadBalancer, LoadBalancerStatus, Node, Route, Routes,
};

/// Implements only instances.
struct Machines;

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Cloud for Machines {
    async fn get_capabilities(&self, _: Request<Empty>) -> Answer<Capabilities> {
        Ok(Response::new(Capabilities {
            instances: true,
            ..Capabilities::default()
        }))
    }

    async fn get_instance(&self, node: Request<Node>) -> Answer<Instance> {
        Ok(Response::new(Instance {
            provider_id: format!("test://{}", node.get_ref().name),
            ..Instance::default()
        }))
    }

    async fn list_routes(&self, _: Request<Empty>) -> Answer<Routes> {
        Err(Status::unimplemented("no routes"))
    }

    async fn create_route(&self, _: Request<Route>) -> Answer<Empty> {
        Err(Status::unimplemented("no routes"))
    }

    async fn delete_route(&self, _: Request<Route>) -> Answer<Empty> {
        Err(Status::unimplemented("no routes"))
    }

    async fn ensure_load_balancer(&self, _: Request<LoadBalancer>) -> Answer<LoadBalancerStatus> {
        Err(Status::unimplemented("no load balancers"))
    }

    async fn delete_load_balancer(&self, _: Request<LoadBalancer>) -> Answer<Empty> {
        Err(Status::unimplemented("no load balancers"))
    }
}

#[tokio::test]
async fn a_server_is_called_once_it_listens() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("cloud.sock");
    let plugin: Plugin = format!("unix://{}", socket.display()).parse().unwrap();
    let error = plugin
        .call::<_, Capabilities>("GetCapabilities", Empty {})
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("GetCapabilities: Unavailable"), "{error}");
    let incoming = UnixListenerStream::new(tokio::net::UnixListener::bind(&socket).unwrap());
    tokio::spawn(
        tonic::transport::Server::builder()
            .serve_with_incoming(CloudServer::new(Machines), incoming),
    );
    let instance: Instance = plugin
        .call(
            "GetInstance",
            Node {
                name: "a".to_owned(),
                ..Node::default()
            },
        )
        .await
        .unwrap();
    assert_eq!(instance.provider_id, "test://a");
    let error = plugin
        .call::<_, Routes>("ListRoutes", Empty {})
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "cloud plugin: ListRoutes: Unimplemented: no routes"
    );
}

#[tokio::test]
async fn executable_failures_are_reported() {
    for (program, expected) in [
        ("/bin/false", "exit status: 1"),
        ("/bin/echo", "invalid response"),
        ("/", "run /: Permission denied"),
    ] {
        let error = program
            .parse::<Plugin>()
            .unwrap()
            .call::<_, Routes>("ListRoutes", Empty {})
            .await
            .unwrap_err();
        assert!(error.message.starts_with(expected), "{error}");
    }
    assert!(
        "plugin"
            .parse::<Plugin>()
            .unwrap_err()
            .contains("absolute path")
    );
    assert!(
        "/none"
            .parse::<Plugin>()
            .unwrap_err()
            .contains("No such file")
    );
}
