//! Objects whose status is fine and whose purpose is defeated.

use super::workloads::deployment;
use super::*;

const WEB: Pod<'static> = Pod {
    metadata: "labels: {app: web},",
    ..POD
};
const RBAC: &str = "rbac.authorization.k8s.io/v1";
const ADMISSION: &str = "admissionregistration.k8s.io/v1";
const ALIAS: &str =
    "{apiVersion: v1, kind: Service, metadata: {name: alias}, spec: {type: ExternalName}}";
const SECRET: &str = "{apiVersion: v1, kind: Secret, metadata: {name: a}}";

/// An `apiVersion`, kind and content, its cause, and an object that repairs it.
#[rustfmt::skip]
const DEFEATED: &[(&str, &str, &str, Code, &str)] = &[
    ("networking.k8s.io/v1", "Ingress", "spec: {tls: [{secretName: a}, {}], defaultBackend: {service: {name: alias}}}, status: {loadBalancer: {ingress: [{}]}}", Code::SecretMissing, SECRET),
    ("networking.k8s.io/v1", "Ingress", "spec: {ingressClassName: a}", Code::ReferenceMissing, ""),
    ("networking.k8s.io/v1", "Ingress", "spec: {}", Code::NoAddress, ""),
    ("v1", "Service", "spec: {type: ExternalName, externalName: 192.0.2.1}", Code::NoEffect, ""),
    ("batch/v1", "CronJob", "spec: {jobTemplate: {spec: {template: {spec: {containers: [{envFrom: [{secretRef: {name: a}}, {configMapRef: {name: b, optional: true}}]}]}}}}}", Code::SecretMissing, SECRET),
    ("autoscaling/v2", "HorizontalPodAutoscaler", "spec: {scaleTargetRef: {kind: Deployment, name: a}}", Code::ReferenceMissing, ""),
    (RBAC, "RoleBinding", "roleRef: {kind: Role, name: a}", Code::ReferenceMissing, "{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: a}}"),
    (ADMISSION, "MutatingWebhookConfiguration", "webhooks: [{failurePolicy: Ignore, clientConfig: {service: {namespace: a, name: a}}}]", Code::BackendMissing, ""),
    (ADMISSION, "ValidatingAdmissionPolicyBinding", "spec: {policyName: a}", Code::ReferenceMissing, ""),
    ("apiextensions.k8s.io/v1", "CustomResourceDefinition", "spec: {versions: [{}, {}], conversion: {webhook: {clientConfig: {service: {namespace: a, name: a}}}}}", Code::BackendMissing, ""),
    ("storage.k8s.io/v1", "VolumeAttachment", "status: {attachError: {message: busy}}", Code::VolumeFailed, ""),
    ("certificates.k8s.io/v1", "CertificateSigningRequest", "spec: {}", Code::Condition, ""),
    ("certificates.k8s.io/v1", "PodCertificateRequest", "spec: {signerName: a.b/c}", Code::Condition, ""),
];

/// The same for mistakes that stop nothing.
#[rustfmt::skip]
const IDLE: &[(&str, &str, &str, Code, &str)] = &[
    ("v1", "ServiceAccount", "imagePullSecrets: [{name: a}]", Code::SecretMissing, SECRET),
    ("apps/v1", "DaemonSet", "spec: {}", Code::ScaledToZero, ""),
    (RBAC, "RoleBinding", "subjects: [{kind: ServiceAccount, name: a}]", Code::ServiceAccountMissing, "{apiVersion: v1, kind: ServiceAccount, metadata: {name: a}}"),
    (RBAC, "Role", "rules: [{apiGroups: [''], resources: [pod]}]", Code::NoEffect, ""),
    (RBAC, "Role", "rules: [{apiGroups: [apps/v1], resources: [deployments]}]", Code::NoEffect, ""),
    (ADMISSION, "ValidatingAdmissionPolicy", "spec: {}", Code::NoEffect, "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: a}, spec: {policyName: it}}"),
];

/// Objects that only look like mistakes.
#[rustfmt::skip]
const INTENDED: &[(&str, &str, &str)] = &[
    (RBAC, "Role", "rules: [{apiGroups: ['', apps], resources: [pods, deployments]}, {apiGroups: [metrics.k8s.io], resources: [nodes]}]"),
    (RBAC, "RoleBinding", "subjects: [{kind: ServiceAccount, name: a}, {kind: User, name: b}]"),
    ("apps/v1", "DaemonSet", "spec: {template: {spec: {nodeSelector: {kubernetes.io/os: windows}}}}"),
    ("v1", "ResourceQuota", "spec: {hard: {pods: '1'}}, status: {used: {pods: '1'}}"),
    ("batch/v1", "CronJob", "spec: {schedule: '0 0 31 2 *'}"),
];

fn object(version: &str, kind: &str, content: &str) -> String {
    format!(
        "{{apiVersion: {version}, kind: {kind}, metadata: {{name: it, creationTimestamp: '{YESTERDAY}'}}, {content}}}"
    )
}

#[test]
fn a_migration_is_healthy_only_once_it_has_succeeded() {
    for (condition, verdict) in [
        ("Running", Verdict::Progressing),
        ("Succeeded", Verdict::Healthy),
        ("Failed", Verdict::Problem),
    ] {
        let status = format!(
            "status: {{conditions: [{{type: {condition}, status: 'True', lastTransitionTime: '{YESTERDAY}'}}]}}"
        );
        let migration = object(
            "storagemigration.k8s.io/v1",
            "StorageVersionMigration",
            &status,
        );
        let answer = ask(&cluster(&[&migration]), "StorageVersionMigration/it");
        assert_eq!(answer.verdict, verdict, "{answer}");
    }
}

#[test]
fn a_defeated_purpose_is_a_problem_if_it_stops_something() {
    let defeated = DEFEATED.iter().map(|it| (it, Verdict::Problem));
    let idle = IDLE.iter().map(|it| (it, Verdict::Healthy));
    for ((version, kind, content, code, repair), verdict) in defeated.chain(idle) {
        let (fake, name) = (
            cluster(&[ALIAS, &object(version, kind, content)]),
            format!("{kind}/it"),
        );
        let answer = ask(&fake, &name);
        let first = answer.causes.first().map(|it| it.code);
        assert_eq!(
            (answer.verdict, first),
            (verdict, Some(*code)),
            "{content}: {answer}"
        );
        if !repair.is_empty() {
            fake.apply(repair);
            healthy(&fake, &name, &[]);
        }
        let reads_data =
            |uri: &String| uri.contains("secrets") && !uri.ends_with("includeObject=None");
        assert!(!fake.requests().iter().any(reads_data));
    }
    for (version, kind, content) in INTENDED {
        let answer = ask(
            &cluster(&[&object(version, kind, content)]),
            &format!("{kind}/it"),
        );
        assert_eq!(answer.verdict, Verdict::Healthy, "{answer}");
    }
}

#[test]
fn a_drain_leads_to_its_budget_and_to_the_pod_that_uses_it_up() {
    let budget = |healthy: u8, expected: u8| {
        let content = format!(
            "spec: {{minAvailable: 1, selector: {{matchLabels: {{app: web}}}}}},
             status: {{desiredHealthy: 1, currentHealthy: {healthy}, expectedPods: {expected}, disruptionsAllowed: {}}}",
            healthy.saturating_sub(1)
        );
        object("policy/v1", "PodDisruptionBudget", &content)
    };
    let (fake, name) = (cluster(&[&budget(0, 0)]), "poddisruptionbudget/it");
    noted(
        &fake,
        name,
        &[Code::SelectorMatchesNothing],
        &["Correct spec.selector"],
    );
    fake.apply(&deployment(0, 0, ""));
    healthy(&fake, name, &[Code::SelectorMatchesNothing]);
    fake.apply(&WEB.ready("a"));
    fake.apply(&budget(1, 1));
    noted(&fake, name, &[Code::DrainBlocked], &["would block a drain"]);
    fake.apply(&WEB.crashing("b", 1, "Error"));
    fake.apply(&budget(1, 2));
    healthy(&fake, name, &[Code::DrainBlocked, Code::CrashLoop]);
    fake.apply(&node("n1", "unschedulable: true", "True"));
    let codes = [Code::DrainBlocked, Code::CrashLoop, Code::NodeCordoned];
    problem(
        &fake,
        "node/n1",
        &codes,
        &["node/n1 → poddisruptionbudget/it → pod/b"],
    );
    fake.apply(&WEB.ready("b"));
    fake.apply(&budget(2, 2));
    healthy(&fake, "node/n1", &[Code::NodeCordoned]);
    fake.apply(&budget(2, 2).replace("name: it", "name: other"));
    problem(
        &fake,
        name,
        &[Code::DrainBlocked],
        &["it, other select the same pod"],
    );
}

#[test]
fn eperm_points_to_the_default_seccomp_filter_only_where_that_applies() {
    let refused = "unshare: unshare(0x10000000): Operation not permitted";
    for (spec, container, log, is_named) in [
        ("", "", refused, true),
        ("", "", "io_uring_setup: EPERM", true),
        ("", "", "chown: /data: Operation not permitted", false),
        ("", "", "invalid filePermissions", false),
        ("", "securityContext: {privileged: true},", refused, false),
        (
            "securityContext: {seccompProfile: {type: Unconfined}},",
            "",
            refused,
            false,
        ),
    ] {
        let fake = cluster(&[&Pod {
            spec,
            container,
            ..POD
        }
        .crashing("p", 1, "Error")]);
        fake.serve("/api/v1/namespaces/default/pods/p/log", log);
        let text = problem(&fake, "pod/p", &[Code::CrashLoop], &[]);
        assert_eq!(text.contains("{type: Unconfined}"), is_named, "{text}");
    }
}
