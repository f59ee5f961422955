# Every keyword but rules. An `example` lists further values to send.
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: scalars.differential.example}
  spec:
    group: differential.example
    scope: Cluster
    names: {kind: Scalar, plural: scalars}
    versions:
      - name: v1
        served: true
        storage: true
        schema:
          openAPIV3Schema:
            type: object
            required: [spec]
            properties:
              metadata: {type: object, properties: {name: {type: string, maxLength: 20}}}
              spec:
                type: object
                required: [text]
                properties:
                  text: {type: string, minLength: 2, maxLength: 5, pattern: '^[\w-.]+$', example: [ééé, a-., null, []]}
                  choice: {type: string, enum: [a, b], default: a, example: [null]}
                  nullable: {type: string, nullable: true, default: a, example: [null]}
                  nullableChoice: {type: string, nullable: true, enum: [a, null], example: [null]}
                  count: {type: integer, minimum: 2, maximum: 10, multipleOf: 2, example: [4.0, 4.5, "4", true]}
                  small: {type: integer, format: int32, enum: [1, 2], example: [1.5, "1", true, {}]}
                  ratio:
                    type: number
                    minimum: 0.5
                    maximum: 2000000
                    exclusiveMinimum: true
                    exclusiveMaximum: true
                    example: [0.5, 0.75, 2000000.5]
                  step: {type: number, multipleOf: 0.1, example: [0.3, 0.35, 1.1, -0.7]}
                  flag: {type: boolean, default: true, example: [1]}
                  port: {x-kubernetes-int-or-string: true, minimum: 1, maxLength: 5, example: [1.5, true, [], {}]}
                  quantity:
                    x-kubernetes-int-or-string: true
                    anyOf: [{type: integer}, {type: string}]
                    pattern: '^(\+|-)?[0-9]+(Mi|Gi)?$'
                    example: [1.5, 1Gi]
                  quoted: {type: string, pattern: '^\Qa.b\E\/\_x{,3}\d$', example: ["a.b/_x{,3}1", "a.b/_xx1", "a.b/_x{,3}١"]}
                  all: {type: integer, allOf: [{minimum: 1}, {maximum: 5}, {multipleOf: 2}], example: [7, 3]}
                  any: {type: string, anyOf: [{format: ipv4}, {format: ipv6}], example: ["::1"]}
                  not: {type: string, not: {enum: [other]}}
                  one:
                    type: object
                    properties: {a: {type: string}, b: {type: object, properties: {c: {type: integer}}}}
                    oneOf: [{required: [a]}, {required: [b], properties: {b: {properties: {c: {minimum: 1}}}}}]
                    example: [{b: {c: 0}}, {b: {c: 1}}]
                  formats:
                    type: object
                    properties:
                      bson: {type: string, format: bsonobjectid, example: [507f1f77bcf86cd799439011, 507f1f77bcf86cd79943901g]}
                      uri:
                        type: string
                        format: uri
                        example: ["https://u:p@a.b:1/c%20?%#d", "/a b", "*", "urn:a", "a:", "a:/b", "file:///a", "//a b", a.b, "http://a b",
                          "http://a:b", "/%zz", "http://[::1]:80", "http://[::1", "http://a/%", "http://%41", "http://é", "http://a#b", "1a:b"]
                      email:
                        type: string
                        format: email
                        example: [a.b+c@d.e, "A. B <a@b>", "<a@b>", '"a b"@c', "a@b (c)", é@é, a@, a..b@c, .a@b, a b@c, "a@b, c@d", "a@[1.2.3.4]", " a@b "]
                      hostname: {type: string, format: hostname, example: [a-b, ab-c, a-, a-b-c.de, bücher.de, a.b, a.com., 1.2.3.4, a_b.com, a+b.com]}
                      ipv4: {type: string, format: ipv4, example: [1.2.3.4, 001.2.3.4, 1.2.3, 1.2.3.256, "::ffff:1.2.3.4", "::1"]}
                      ipv6: {type: string, format: ipv6, example: ["::1", "::ffff:1.2.3.4", "fe80::1%a", 1.2.3.4, "1::2::3", "00001::"]}
                      cidr: {type: string, format: cidr, example: [10.0.0.1/8, 010.0.0.0/08, "::/128", "::/129", 10.0.0.0/33, 10.0.0.0]}
                      mac: {type: string, format: mac, example: ["00:1b:63:84:45:E6", 00-1b-63-84-45-e6-00-00, 001b.6384.45e6, "00:1b-63:84:45:e6"]}
                      uuid: {type: string, format: uuid, example: &uuids [A0EEBC999C0B3EF80B6D6BB9BD380A11, a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11, a0eebc99-9c0b-5ef8-8b6d-6bb9bd380a11, a0eebc99-9c0b-5ef8-0b6d-6bb9bd380a11]}
                      uuid3: {type: string, format: uuid3, example: *uuids}
                      uuid4: {type: string, format: uuid4, example: *uuids}
                      uuid5: {type: string, format: uuid5, example: *uuids}
                      isbn: {type: string, format: isbn, example: &isbns [0-8044-2957-X, 0-8044-2957-1, 978-0321751041, 978-0321751042]}
                      isbn10: {type: string, format: isbn10, example: *isbns}
                      isbn13: {type: string, format: isbn13, example: *isbns}
                      card: {type: string, format: creditcard, example: [4111 1111 1111 1111, 4111 1111 1111 1112]}
                      ssn: {type: string, format: ssn, example: [123-45-6789, 123-456789]}
                      hex: {type: string, format: hexcolor, example: ["#fff", A0B1C2, "#ffff"]}
                      rgb: {type: string, format: rgbcolor, example: ["rgb(0, 10,255)", "rgb(0,0,256)", "rgb(01,0,0)"]}
                      bytes: {type: string, format: byte, example: [aA==, aGk, a_k=, "aGk=\n"]}
                      password: {type: string, format: password}
                      date: {type: string, format: date, example: ["2024-02-29", "2023-02-29", "2024-2-9", "0000-01-01"]}
                      time: {type: string, format: date-time, example: ["2020-02-29t01:02:03.5z", "2020-02-29T24:00:00Z", "2020-02-29T01:02:03", 1, true]}
                      duration: {type: string, format: duration, example: ["0", -1.5h30m, 3 days, 1w, P1D, 1 mo, 1y, 1.s, 5µs, "1"]}
                      unknown: {type: string, format: unknown}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: structures.differential.example}
  spec:
    group: differential.example
    scope: Namespaced
    names: {kind: Structure, plural: structures}
    versions:
      - name: v1
        served: true
        storage: true
        subresources:
          status: {}
          scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}
        schema:
          openAPIV3Schema:
            type: object
            properties:
              spec:
                type: object
                example: [[]]
                properties:
                  replicas: {type: integer}
                  atomic: {type: array, minItems: 1, maxItems: 3, items: {type: string, default: a}, example: [[null]]}
                  set: {type: array, x-kubernetes-list-type: set, items: {type: integer}, example: [[1, 1, 1, 2, 2], [null]]}
                  setOfObjects:
                    type: array
                    x-kubernetes-list-type: set
                    items: {type: object, x-kubernetes-map-type: atomic, properties: {a: {type: string}}}
                    example: [[{a: a}, {a: a}]]
                  ports: &ports
                    type: array
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [port, protocol]
                    items:
                      type: object
                      required: [port]
                      properties:
                        port: {type: integer, minimum: 1}
                        protocol: {type: string, default: TCP}
                        tags: {type: array, x-kubernetes-list-type: set, items: {type: string}}
                    example: [[{}, {}], [{port: 1}, {port: 1, protocol: UDP}], [1]]
                  labels:
                    type: object
                    minProperties: 1
                    maxProperties: 2
                    additionalProperties: {type: string, maxLength: 5}
                    example: [{a: a, b: b, c: c}, {a: null}]
                  selector: {type: object, x-kubernetes-map-type: atomic, additionalProperties: {type: string}}
                  groups:
                    type: object
                    additionalProperties: {type: object, default: {unknown: 1}, properties: {size: {type: integer, default: 1}}}
                    example: [{a: null}]
                  anyKeys: {type: object, additionalProperties: true, example: [{a: {b: 1}, c: [{d: 1}], e: null}]}
                  noKeys: {type: object, additionalProperties: false}
                  defaulted:
                    type: object
                    default: {}
                    properties: {inner: {type: object, default: {a: 1}, properties: {a: {type: integer}, b: {type: integer, default: 2}}}}
                  anything: {x-kubernetes-preserve-unknown-fields: true, example: [null, 1, [{a: null}]]}
                  open:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    properties: {closed: {type: object, properties: {a: {type: string}}, example: [{b: 1}]}}
                    example: [{a: {b: [1], c: null}}]
                  openList: {type: array, x-kubernetes-preserve-unknown-fields: true, items: {type: object}, example: [[{a: 1}]]}
                  resource:
                    type: object
                    x-kubernetes-embedded-resource: true
                    x-kubernetes-preserve-unknown-fields: true
                    example:
                      - {apiVersion: a/b/c, kind: 1a}
                      - {apiVersion: v1, kind: AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA}
                      - {apiVersion: 1, kind: A}
                      - {apiVersion: v1, kind: A, metadata: null}
                      - {apiVersion: v1, kind: A, metadata: {unknown: 1, creationTimestamp: null}}
                      - {apiVersion: v1, kind: A, metadata: {labels: 1}}
                  template:
                    type: object
                    x-kubernetes-embedded-resource: true
                    properties:
                      apiVersion: {type: string, default: v1}
                      kind: {type: string, default: Pod}
                      metadata: {type: object, default: {labels: {a: b}}}
              status:
                type: object
                required: [phase]
                properties:
                  phase: {type: string, enum: [Ready, Failed]}
                  replicas: {type: integer, default: 0, maximum: 10}
                  ports: *ports
