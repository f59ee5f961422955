# Each keyword gets each of its values, and is removed, in each schema of this CRD.
definition:
  apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: keywords.differential.example}
  spec:
    group: differential.example
    scope: Namespaced
    names: {kind: Keyword, plural: keywords}
    versions:
      - name: v1
        served: true
        storage: true
        subresources: {status: {}}
        schema:
          openAPIV3Schema:
            type: object
            properties:
              metadata: {type: object, properties: {name: {type: string}}}
              list:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [a]
                items: {type: object, required: [a], properties: {a: {type: string}}}
              set: {type: array, x-kubernetes-list-type: set, items: {type: integer}}
              map: {type: object, additionalProperties: {x-kubernetes-int-or-string: true}, anyOf: [{minProperties: 1}]}
              resource: {type: object, x-kubernetes-embedded-resource: true, properties: {metadata: {type: object}}}
values:
  $ref: [a]
  $schema: [a]
  id: [a]
  unknown: [1]
  type: [object, array, string, "null", other, 1]
  format: [date-time, int32]
  description: [a]
  default: [a, 1, {}, {a: b}, {labels: {"!": a}}, [{a: b}, {a: b}], null]
  enum: [[1, null], a]
  minimum: [1.0, a]
  maxLength: [0, 1.5]
  pattern: ['[\w-.]', '(?!a)', 'a{1001}']
  uniqueItems: [true, false]
  nullable: [true]
  required: [[b], []]
  items: [{type: string}, {}, [{type: string}], [], 1]
  properties: [{b: {type: string}}, {kind: {type: integer}}, {b: null}, {}]
  additionalProperties: [true, false, {type: string}, 1]
  additionalItems: [false]
  patternProperties: [{a: {}}]
  definitions: [{a: {}}]
  dependencies: [{a: [b]}]
  allOf: [[{anyOf: [{type: integer}, {type: string}]}], [{type: string}]]
  not: [{properties: {b: {}}}, {properties: {metadata: {}}}]
  x-kubernetes-preserve-unknown-fields: [true, false]
  x-kubernetes-embedded-resource: [true]
  x-kubernetes-int-or-string: [true]
  x-kubernetes-list-type: [atomic, set, map, other]
  x-kubernetes-list-map-keys: [[b], [a, a]]
  x-kubernetes-map-type: [atomic, other]
  x-kubernetes-validations:
    - [{rule: " "}, {rule: "true", message: " "}, {rule: "true\n|| true", reason: Other}, {rule: "true", messageExpression: " "}]
    - [{rule: "true", fieldPath: .a}]
    - [{rule: self == oldSelf}]
    - [{rule: self}, {rule: "true", optionalOldSelf: true}, {rule: "true", messageExpression: "1"}]
    - [{rule: "self.size() > 0"}]
    - [{rule: "self.all(x, self.exists(y, x == y))"}]
    - [{rule: "self.matches('^a+$')", messageExpression: "'not ' + self"}]
    - [{rule: "self.metadata.name != self.kind"}]
