;; A scripted agent: the first letter of a message is a command, and the rest is its argument.
;; scripted_guest.rs fills in the uppercase placeholders, which give it one capability for the command "c".
(component
  (import "bizra:agent/storage@0.1.0" (instance $storage
    (export "get" (func (param "key" string) (result (option string))))
    (export "set" (func (param "key" string) (param "value" (option string))))
    (export "log" (func (param "line" string)))))
  (core module $heap
    (memory (export "memory") 8)
    (global $free (mut i32) (i32.const 1024))
    (func (export "realloc") (param i32 i32 i32) (param $size i32) (result i32)
      (global.get $free)
      (global.set $free (i32.and (i32.const -8)
        (i32.add (i32.add (global.get $free) (local.get $size)) (i32.const 7))))))
  (core instance $heap (instantiate $heap))
  (alias core export $heap "memory" (core memory $memory))
  (alias core export $heap "realloc" (core func $realloc))
  (core func $get (canon lower (func $storage "get") (memory $memory) (realloc $realloc)))
  (core func $set (canon lower (func $storage "set") (memory $memory)))
  (core func $log (canon lower (func $storage "log") (memory $memory)))
  IMPORT
  (core func $capability (canon lower (func FUNCTION) (memory $memory) (realloc $realloc)))

  (core module $main
    (import "" "memory" (memory 8))
    (import "" "get" (func $get (param i32 i32 i32)))
    (import "" "set" (func $set (param i32 i32 i32 i32 i32)))
    (import "" "log" (func $log (param i32 i32)))
    (import "" "capability" (func $capability (param PARAMETERS)))
    (table 0 funcref)
    ;; Its key, its folder and whom it writes to. Its result is at 0, that of a call at 16.
    (data (i32.const 32) "notes")
    (func $next (param $case i32) (param $at i32) (param $size i32) (result i32)
      (i32.store (i32.const 4) (local.get $case))
      (i32.store (i32.const 8) (local.get $at))
      (i32.store (i32.const 12) (local.get $size))
      (i32.const 0))
    (func $deeper (call $deeper))
    (func (export "handle")
      (param $event i32) (param $at i32) (param $size i32) (param i32 i32) (result i32)
      (local $order i32)
      ;; The timer ends it; the end of a trip is logged.
      (if (i32.eq (local.get $event) (i32.const 5))
        (then (return (call $next (i32.const 4) (i32.const 32) (i32.const 5)))))
      (if (i32.ge_u (local.get $event) (i32.const 3))
        (then (call $log (local.get $at) (local.get $size)) (return (i32.const 0))))
      (if (local.get $event) (then (local.set $at (local.get 3)) (local.set $size (local.get 4))))
      (local.set $order (i32.load8_u (local.get $at)))
      ;; {: replies with the whole text
      (if (i32.eq (local.get $order) (i32.const 123))
        (then (return (call $next (i32.const 1) (local.get $at) (local.get $size)))))
      (local.set $at (i32.add (local.get $at) (i32.const 1)))
      (local.set $size (i32.sub (local.get $size) (i32.const 1)))
      ;; c: uses its capability
      (if (i32.eq (local.get $order) (i32.const 99)) (then (call $capability ARGUMENTS)))
      ;; d: is done
      (if (i32.eq (local.get $order) (i32.const 100))
        (then (return (call $next (i32.const 4) (local.get $at) (local.get $size)))))
      ;; g: goes
      (if (i32.eq (local.get $order) (i32.const 103))
        (then (return (call $next (i32.const 3) (local.get $at) (local.get $size)))))
      ;; h: replies with too much
      (if (i32.eq (local.get $order) (i32.const 104))
        (then (return (call $next (i32.const 1) (i32.const 1024) (i32.const 65537)))))
      ;; k: replies with what it keeps
      (if (i32.eq (local.get $order) (i32.const 107))
        (then (call $get (i32.const 32) (i32.const 5) (i32.const 16))))
      ;; l: loops
      (loop $again (br_if $again (i32.eq (local.get $order) (i32.const 108))))
      ;; m, t: ask for 128 MiB of memory, of table
      (if (i32.eq (local.get $order) (i32.const 109)) (then (drop (memory.grow (i32.const 2048)))))
      (if (i32.eq (local.get $order) (i32.const 116))
        (then (drop (table.grow (ref.null func) (i32.const 0x1000000)))))
      ;; r: recurses
      (if (i32.eq (local.get $order) (i32.const 114)) (then (call $deeper)))
      ;; s: stores; x: stores and traps
      (if (i32.or (i32.eq (local.get $order) (i32.const 115)) (i32.eq (local.get $order) (i32.const 120)))
        (then (call $set (i32.const 32) (i32.const 5) (i32.const 1) (local.get $at) (local.get $size))))
      (if (i32.eq (local.get $order) (i32.const 120)) (then unreachable))
      ;; z: sleeps for a second
      (if (i32.eq (local.get $order) (i32.const 122))
        (then (return (call $next (i32.const 2) (i32.const 1) (i32.const 0)))))
      (call $next (i32.const 1) (i32.load (i32.const 20)) (i32.load (i32.const 24)))))
  (core instance $main (instantiate $main (with "" (instance
    (export "memory" (memory $memory))
    (export "get" (func $get))
    (export "set" (func $set))
    (export "log" (func $log))
    (export "capability" (func $capability))))))

  (type $letter' (record (field "sender" string) (field "text" string)))
  (export $letter "letter" (type $letter'))
  (type $call' (record (field "name" string) (field "arguments" string)))
  (export $call "tool-call" (type $call'))
  (type $event' (variant (case "start" string) (case "message" $letter) (case "call" $call)
    (case "arrived" string) (case "trip-failed" string) (case "timer")))
  (export $event "event" (type $event'))
  (type $next' (variant (case "wait") (case "reply" string) (case "sleep" u32)
    (case "go" string) (case "done" string)))
  (export $next "next" (type $next'))
  (func (export "handle") (param "event" $event) (result (result $next (error string)))
    (canon lift (core func $main "handle") (memory $memory) (realloc $realloc))))
