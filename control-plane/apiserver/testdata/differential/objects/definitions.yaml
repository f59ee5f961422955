# The inside of a schema is opaque to the mutations; custom resources have a test of their own.
- object:
    apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: widgets.definitions.example.com}
    spec:
      group: definitions.example.com
      scope: Namespaced
      names: {plural: widgets, kind: Widget, shortNames: [w], categories: [all]}
      versions:
        - name: v1
          served: true
          storage: true
          schema: &schema
            openAPIV3Schema:
              type: object
              properties:
                spec: {type: object, properties: {size: {type: integer, maximum: 9}, color: {type: string}}}
          subresources:
            status: {}
            scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.selector}
          additionalPrinterColumns: [{name: Size, type: integer, format: int32, jsonPath: .spec.size}]
    status:
      acceptedNames: {plural: widgets, singular: widget, kind: Widget, listKind: WidgetList, shortNames: [w], categories: [all]}
      storedVersions: [v1]
  skip: [/metadata/generateName, /status/conditions, /spec/versions/0/selectableFields]

# kube-apiserver panics on selectable fields without a valid schema.
- object:
    apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: selectors.definitions.example.com}
    spec:
      group: definitions.example.com
      scope: Namespaced
      names: {plural: selectors, kind: Selector}
      versions: [{name: v1, served: true, storage: true, schema: *schema, selectableFields: [{jsonPath: .spec.color}]}]
  only: [/spec/versions/0/selectableFields]

- object:
    apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata:
      name: gadgets.definitions.k8s.io
      annotations: {api-approved.kubernetes.io: "https://example.com/pull/1"}
    spec:
      group: definitions.k8s.io
      scope: Cluster
      names: {plural: gadgets, kind: Gadget}
      conversion:
        strategy: Webhook
        webhook:
          conversionReviewVersions: [v1]
          clientConfig: {service: {namespace: default, name: absent, path: /convert}}
      versions:
        - name: v1
          served: true
          storage: true
          schema: *schema
        - name: v1beta1
          served: false
          storage: false
          deprecated: true
          deprecationWarning: use v1
          schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
          subresources: {status: {}}
          additionalPrinterColumns: [{name: Age, type: date, jsonPath: .metadata.creationTimestamp}]
  only: [/metadata/annotations, /spec/conversion, /spec/versions/1]
