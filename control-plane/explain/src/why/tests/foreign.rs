//! The conventions of other distributions.

use super::*;

const POLICY: &str = "{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {name: deny}, spec: {endpointSelector: {}}}";

#[test]
fn a_foreign_policy_is_a_problem_until_its_program_is_installed() {
    let (fake, name) = (cluster(&[POLICY]), "ciliumnetworkpolicy/deny");
    let parts = ["has no effect", "pintle import --check"];
    expect(&fake, name, Verdict::Problem, &[Code::NoEffect], &parts);
    fake.apply(
        "{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: agent, namespace: kube-system},
          spec: {template: {spec: {containers: [{image: 'quay.io/cilium/cilium:v1.18.0'}]}}}}",
    );
    healthy(&fake, name, &[]);
}

#[test]
fn a_pool_annotation_has_no_effect_while_the_cluster_has_no_pools() {
    let settings = |spec: &str| {
        format!(
            "{{apiVersion: config.pintle.io/v1alpha1, kind: ClusterConfig, metadata: {{name: cluster}}, spec: {{{spec}}}}}"
        )
    };
    let service = "{apiVersion: v1, kind: Service, metadata: {name: web, annotations: {metallb.io/address-pool: a}},
        spec: {type: ExternalName, externalName: example.com}}";
    let fake = cluster(&[service, &settings("")]);
    noted(&fake, "service/web", &[Code::NoEffect], &["address-pool"]);
    fake.apply(&settings("loadBalancerPools: [{name: a}]"));
    healthy(&fake, "service/web", &[]);
}
