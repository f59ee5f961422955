# What the last release offers and this build does not. Each removal needs a `gain` for users, and its step in the changelog.
# `gone` has regular expressions for the names that the test prints before "is gone". One that matches nothing fails the test.
- gain: A manifest of a PodGroup or Workload that works on Pintle also works on Kubernetes v1.37, which has removed this version.
  gone:
  - 'Route (\w+ )?(/openapi/v3)?/apis/scheduling\.k8s\.io/v1alpha2\b.*'
  - 'Field GET /apis/scheduling\.k8s\.io/v1alpha2\b.*'
  - 'Field OpenAPI v[23] io\.k8s\.api\.scheduling\.v1alpha2\..*'
- gain: >-
    Validation, `kubectl explain` and generated clients agree with Kubernetes v1.37, which has removed these fields.
    Pintle refused the first, and never acted on the second.
  gone:
  - 'Field OpenAPI v[23] io\.k8s\.api\.resource\.v1\.Device\.nodeAllocatableResourceMappings\b.*'
  - 'Field OpenAPI v[23] io\.k8s\.api\.resource\.v1\.NodeAllocatableResourceMapping\b.*'
  - 'Field OpenAPI v[23] io\.k8s\.api\.core\.v1\.NodeAllocatableResourceClaimStatus\.resources\b.*'
