# Rules, and ratcheting: objects that are created in v0 violate the schema of v1.
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: rules.differential.example}
  spec:
    group: differential.example
    scope: Namespaced
    names: {kind: Rule, plural: rules}
    versions:
      - name: v0
        served: true
        storage: false
        schema:
          openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
      - name: v1
        served: true
        storage: true
        subresources: {status: {}}
        schema:
          openAPIV3Schema:
            type: object
            x-kubernetes-validations:
              - {rule: "self.kind == 'Rule' && !self.metadata.name.startsWith('other')"}
              - {rule: "!has(self.status) || self.status.ready <= self.spec.max", fieldPath: .status.ready}
            properties:
              spec:
                type: object
                required: [min]
                x-kubernetes-validations:
                  - rule: self.min <= self.max
                    messageExpression: "'%d exceeds %d'.format([self.min, self.max])"
                  - {rule: self.min != 2, message: not two, reason: FieldValueForbidden, fieldPath: .min}
                  - {rule: has(self.id), message: is needed, reason: FieldValueRequired, fieldPath: "['id']"}
                  - {rule: "!('other' in self.?labels.orValue({}))", fieldPath: ".labels['other']", messageExpression: "' '"}
                  - {rule: "has(self.mode) == has(oldSelf.mode)", message: mode cannot be added or removed}
                  - {rule: "self.__namespace__ != self.a__dash__b"}
                properties:
                  min: {type: integer, minimum: 0}
                  max: {type: integer, default: 5}
                  namespace: {type: string, maxLength: 8, default: a}
                  a-b: {type: string, maxLength: 8, default: other}
                  id:
                    type: string
                    maxLength: 8
                    x-kubernetes-validations: [{rule: self == oldSelf, message: is immutable}]
                  mode:
                    type: string
                    enum: [slow, fast, legacy]
                    x-kubernetes-validations:
                      - {rule: "self != 'legacy' || oldSelf.orValue('') == 'legacy'", optionalOldSelf: true}
                      - {rule: "self != 'fast'", reason: FieldValueDuplicate}
                  ratio: {type: number, x-kubernetes-validations: [{rule: "1.0 / self < 2.0"}], example: [0.25]}
                  divisor: {type: integer, x-kubernetes-validations: [{rule: "10 / self * self > 0"}]}
                  surge:
                    x-kubernetes-int-or-string: true
                    maxLength: 8
                    x-kubernetes-validations:
                      - {rule: "type(self) == int ? self > 0 : self.matches('^[0-9]+%$')"}
                      - {rule: "self == '10%' || self < 100"}
                  timeout: {type: string, format: duration, x-kubernetes-validations: [{rule: "self < duration('48h')"}], example: [1d, 3 days]}
                  since: {type: string, format: date-time, x-kubernetes-validations: [{rule: "self.getFullYear() < 2021"}]}
                  day: {type: string, format: date, x-kubernetes-validations: [{rule: "self.getDayOfWeek() != 0"}], example: ["2020-01-05"]}
                  key: {type: string, format: byte, maxLength: 16, x-kubernetes-validations: [{rule: "size(self) == 2"}]}
                  address: {type: string, maxLength: 40, x-kubernetes-validations: [{rule: "isIP(self) || isURL(self)"}], example: ["::1"]}
                  memory: {type: string, maxLength: 16, x-kubernetes-validations: [{rule: "quantity(self).isLessThan(quantity('1Gi'))"}], example: [2Gi]}
                  optional: {type: string, nullable: true, maxLength: 8, x-kubernetes-validations: [{rule: "self != ''"}], example: [null]}
                  labels:
                    type: object
                    maxProperties: 4
                    additionalProperties:
                      type: string
                      maxLength: 8
                      x-kubernetes-validations: [{rule: "self != ''"}, {rule: "self.size() >= oldSelf.size()"}]
                  set:
                    type: array
                    maxItems: 4
                    x-kubernetes-list-type: set
                    items: {type: integer, maximum: 100}
                    x-kubernetes-validations: [{rule: self == oldSelf}]
                    example: [[2, 1]]
                  steps:
                    type: array
                    maxItems: 4
                    items: {type: integer, minimum: -5, x-kubernetes-validations: [{rule: self > 0}]}
                    x-kubernetes-validations: [{rule: self.isSorted()}]
                  members:
                    type: array
                    maxItems: 4
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [name]
                    x-kubernetes-validations: [{rule: "self.exists_one(m, m.weight > 1)"}]
                    items:
                      type: object
                      required: [name]
                      x-kubernetes-validations: [{rule: self.weight >= oldSelf.weight}, {rule: self.weight < 10}]
                      properties:
                        name: {type: string, maxLength: 8, pattern: "^[a-z]+$"}
                        weight: {type: integer, default: 1}
                    example: [[{name: b, weight: 20}, {name: A}], [{name: b, weight: 2}, {name: a}]]
                  resource:
                    type: object
                    x-kubernetes-embedded-resource: true
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations: [{rule: "self.kind == 'Pod' && self.metadata.name != 'other'"}]
              status:
                type: object
                properties:
                  ready: {type: integer, minimum: 0, x-kubernetes-validations: [{rule: self >= oldSelf}]}
                  note: {type: string, maxLength: 3}
